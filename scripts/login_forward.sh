#!/usr/bin/env bash
# Let jobs without outbound network access reach a hub through this login node.
#
#     scripts/login_forward.sh [--port 29520] hub.example.org:443
#
# Runs an HTTP proxy that tunnels only to the given address. Set HTTPS_PROXY to the printed value, with `proxy` in the site
# profile or a line in `slurm.setup`. The hub's certificate and the islands' tokens are verified end to end; the proxy does
# not inspect traffic. It is stateless: after a restart, here or on another login node, islands only need to retry.
#
# Leave it running in tmux. Forwarding 100 GB takes under a minute of CPU time, and the script restarts the proxy if the
# site's CPU limit kills it. Ask the centre first: jobs can reach login node ports on Leonardo, JUWELS and JUPITER, but many
# centres object to long-running programs there, and we know of no rule that allows this one. To avoid such a program,
# exchange through files: docs/spool.md.
set -euo pipefail

port=29520
if [ "${1:-}" = "--port" ]; then
    port="${2:-}"
    shift 2 || true
fi
hub="${1:-}"
if [ "$#" -ne 1 ] || [[ ! $hub =~ ^[^:/[:space:]]+:[0-9]+$ ]] || [[ ! $port =~ ^[0-9]+$ ]]; then
    sed -n '2,/^set /{/^set /d;s/^# \{0,1\}//;p}' "${BASH_SOURCE[0]}" >&2
    exit 2
fi
python="${PYTHON:-python3}"
"$python" -c 'import os; os.splice' 2>/dev/null || {
    echo "$python has to be Python 3.10 or newer: activate the environment of the run, or set PYTHON" >&2
    exit 2
}

read -r -d '' proxy <<'PYTHON' || true
import os, socket, sys, threading

port, hub = int(sys.argv[1]), sys.argv[2]


def pump(source, sink):
    """The kernel moves the bytes, which saves this process most of its CPU time."""
    leave, enter = os.pipe()
    try:
        while count := os.splice(source.fileno(), enter, 1 << 20):
            while count:
                count -= os.splice(leave, sink.fileno(), count)
        sink.shutdown(socket.SHUT_WR)
    except OSError:
        for side in (source, sink):
            try:
                side.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass
    finally:
        os.close(leave)
        os.close(enter)


def serve(near):
    with near:
        near.settimeout(30)
        head = b""
        while b"\r\n\r\n" not in head:
            piece = near.recv(4096)
            if not piece or len(head) > 1 << 16:
                return
            head += piece
        if head.split()[:2] != [b"CONNECT", hub.encode()]:
            near.sendall(b"HTTP/1.1 403 Forbidden\r\ncontent-length: 0\r\nconnection: close\r\n\r\n")
            return
        try:
            far = socket.create_connection(hub.rsplit(":", 1), timeout=30)
        except OSError as error:
            print(f"{hub}: {error}", file=sys.stderr, flush=True)
            near.sendall(b"HTTP/1.1 502 Bad Gateway\r\ncontent-length: 0\r\nconnection: close\r\n\r\n")
            return
        with far:
            near.sendall(b"HTTP/1.1 200 Connection established\r\n\r\n")
            for side in (near, far):
                side.settimeout(None)
                side.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            back = threading.Thread(target=pump, args=(far, near), daemon=True)
            back.start()
            pump(near, far)
            back.join()


try:
    listener = socket.create_server(("", port), backlog=256)
except OSError as error:
    sys.exit(f"port {port}: {error.strerror}; take another with --port")
print(f"HTTPS_PROXY=http://{socket.getfqdn()}:{listener.getsockname()[1]}", flush=True)
while True:
    threading.Thread(target=serve, args=(listener.accept()[0],), daemon=True).start()
PYTHON

child=""
trap '[ -z "$child" ] || kill "$child" 2>/dev/null; exit 0' INT TERM HUP
while true; do
    "$python" -c "$proxy" "$port" "$hub" &
    child=$!
    code=0
    wait "$child" || code=$?
    [ "$code" -ge 128 ] || exit "$code" # without a signal, it exits only if startup fails
    echo "ended by signal $((code - 128)), started again" >&2
    sleep 1
done
