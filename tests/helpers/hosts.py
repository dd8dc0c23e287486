"""Turn the sites of an emulated network into hosts, each with its own name, /etc/hosts, /tmp and /dev/shm."""

import sys
from pathlib import Path

from harness.emulated_wan import Wan
from tests.helpers.wan import REPO

# Arguments: host name, the host's folder, three shared folders (which may be below /tmp), and the command.
_ENTER = """
hostname "$1"
own=$2
mount --bind "$own/hosts" /etc/hosts
mount -t tmpfs shm /dev/shm
mount -t tmpfs tmp "$own/tmp"
for shared in "$3" "$4" "$5" "$TORCHTITAN_DILOCO_TOKENS"; do
    [[ $shared == /tmp/* ]] || continue
    mkdir -p "$own$shared"
    mount --bind "$shared" "$own$shared"
done
mount --rbind "$own/tmp" /tmp
cd "$3"
exec "${@:6}"
"""


def on_host(wan: Wan, names: list[str], name: str, shared: Path, command: list[str]) -> list[str]:
    """Return a command line that runs ``command`` in the folder ``shared`` on a freshly booted host.

    As on Debian, the host's own name resolves to 127.0.1.1. Killing the process kills everything on the host.
    """
    own = shared / name
    (own / "tmp").mkdir(parents=True, exist_ok=True)
    addresses = {host: wan.address(site) for site, host in enumerate(names)} | {
        name: "127.0.1.1",
        "localhost": "127.0.0.1",
    }
    (own / "hosts").write_text("".join(f"{address} {host}\n" for host, address in addresses.items()))
    unshare = ["unshare", "--uts", "--ipc", "--mount", "--pid", "--mount-proc", "--kill-child"]
    enter = ["bash", "-ec", _ENTER, "host", name, str(own), str(shared), str(REPO), sys.prefix]
    return wan.command(names.index(name), [*unshare, *enter, *command])
