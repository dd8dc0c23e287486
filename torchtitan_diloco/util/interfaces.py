"""Choose the network interface over which Gloo carries the weights between an island's nodes."""

import os
from contextlib import suppress
from pathlib import Path

import psutil

from torchtitan_diloco.util.network import interface_between_nodes, usable_interfaces

GLOO = "GLOO_SOCKET_IFNAME"
NCCL = "NCCL_SOCKET_IFNAME"
SYSTEM_CONF = "/etc/nccl.conf"
FAST = ("ib", "hsn")
"""How the names of InfiniBand and Slingshot interfaces begin. NCCL prefers the former by the same rule."""


def choose_interface() -> str:
    """Set Gloo's interface for a torchrun worker, unless the user has. Return it, or "" if Gloo decides by itself.

    Gloo would resolve the host name, which often leads to the management network, or to 127.0.1.1.
    """
    has_other_nodes = int(os.environ.get("GROUP_WORLD_SIZE", "1")) > 1
    if has_other_nodes and not os.environ.get(GLOO):
        routed = interface_between_nodes(os.environ["MASTER_ADDR"])
        os.environ[GLOO] = _fastest(routed, _nccl_setting())
    return os.environ.get(GLOO, "")


def _nccl_setting() -> str:
    """Return NCCL's choice of interfaces: its variable, or else the first entry in the user's or the system's file."""
    if NCCL in os.environ:
        return os.environ[NCCL]
    for file in (os.environ.get("NCCL_CONF_FILE") or os.path.expanduser("~/.nccl.conf"), SYSTEM_CONF):
        with suppress(OSError):
            for line in Path(file).read_text(errors="replace").splitlines():
                name, _, value = line.partition("=")
                if name == NCCL:
                    return value.strip()
    return ""


def _fastest(routed: str, nccl_setting: str) -> str:
    """Return an interface that NCCL may use too, if it is faster than the ``routed`` one of torchrun's rendezvous.

    The speed alone is no reason to choose one, because a fast interface need not reach the other nodes.
    """
    if routed in ("", "lo") or routed.startswith(FAST):
        return routed
    allowed = [name for name in usable_interfaces() if name != "lo" and _allows(nccl_setting, name)]
    if fast := [name for name in allowed if name.startswith(FAST)]:
        return fast[0]
    if allowed and nccl_setting and not nccl_setting.startswith("^"):
        speeds = {name: status.speed for name, status in psutil.net_if_stats().items()}
        return max(routed, allowed[0], key=lambda name: speeds.get(name, 0))  # NCCL connects over the first
    return routed


def _allows(nccl_setting: str, name: str) -> bool:
    """Apply NCCL_SOCKET_IFNAME, a list of prefixes. A leading "^" negates it, and "=" makes them whole names."""
    if not nccl_setting:
        return True
    listed = nccl_setting.removeprefix("^")
    entries = tuple(entry for entry in listed.removeprefix("=").split(",") if entry)
    is_listed = name in entries if listed.startswith("=") else name.startswith(entries)
    return is_listed != nccl_setting.startswith("^")
