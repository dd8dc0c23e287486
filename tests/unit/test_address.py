"""Selection of the address that an island advertises to its peers."""

import socket
from types import SimpleNamespace

import psutil
import pytest

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.util import network as address
from torchtitan_diloco.util.network import advertised, bind, interface_between_nodes

HERE, ELSEWHERE = "http://127.0.0.1:29510", "http://192.0.2.7:29510"


def test_an_address_and_an_interface_are_taken() -> None:
    assert advertised("192.0.2.1", ELSEWHERE) == "192.0.2.1"
    assert advertised("2001:db8::1", ELSEWHERE) == "2001:db8::1"
    assert advertised("lo", HERE) == "127.0.0.1"
    assert advertised("127.0.0.2", HERE) == "127.0.0.2"


def test_the_hosts_name_is_never_asked_for(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: "no-such-host.invalid")
    assert advertised("", HERE) == "127.0.0.1"


def test_a_name_that_does_not_resolve_is_refused_at_once() -> None:
    with pytest.raises(
        UserError, match=r"island\.advertise = no-such-host\.invalid: neither an interface .*lo.* nor a name"
    ):
        advertised("no-such-host.invalid", HERE)


@pytest.mark.parametrize("setting", ["127.0.0.1", "localhost", "lo", "::1"])
def test_loopback_is_not_advertised_where_the_lighthouse_is_on_another_machine(setting: str) -> None:
    with pytest.raises(
        UserError, match=r"island\.advertise = .*: peers on other machines would connect to themselves"
    ):
        advertised(setting, ELSEWHERE)


@pytest.mark.parametrize("setting", ["^lo", "^lo,docker0", "eth0,eth1", "=ib0"])
def test_nccls_syntax_is_refused_with_a_hint(setting: str) -> None:
    with pytest.raises(
        UserError, match="NCCL's syntax for choosing among interfaces is not supported; name one interface"
    ):
        advertised(setting, HERE)


def test_a_name_that_resolves_to_a_loopback_address_is_not_advertised(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """As Debian's /etc/hosts has it for the machine's own name."""
    real = socket.getaddrinfo

    def debian(host: str, *arguments: object, **more: object) -> object:
        return real("127.0.1.1" if host == "node7" else host, *arguments, **more)  # type: ignore[arg-type]

    monkeypatch.setattr(socket, "getaddrinfo", debian)
    with pytest.raises(UserError, match="would connect to themselves"):
        advertised("node7", ELSEWHERE)


def test_an_interface_without_an_address_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    local = SimpleNamespace(family=socket.AF_INET6, address="fe80::1%ib0")
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: {"ib0": [local]})
    with pytest.raises(UserError, match=r"island\.advertise = ib0: this interface has no address"):
        advertised("ib0", HERE)


def test_the_interface_to_the_first_node_is_the_one_that_holds_the_address_it_is_reached_from() -> None:
    assert interface_between_nodes("127.0.0.1") == "lo"
    assert interface_between_nodes("no-such-host.invalid") == ""


@pytest.fixture
def network(monkeypatch: pytest.MonkeyPatch) -> dict[int, str]:
    """This machine's address in each family that it routes. A name lists its addresses, with "+" between them."""
    own = {socket.AF_INET6: "2606:4700::7", socket.AF_INET: "131.130.1.7"}

    def resolve(host: str, port: object, family: int = 0, **_: object) -> list[tuple]:
        addresses = [each.replace("-", ":") for each in host.split("+")]
        found = [
            (socket.AF_INET6 if ":" in each else socket.AF_INET, 0, 0, "", (each, 0)) for each in addresses
        ]
        if found := [entry for entry in found if family in (0, entry[0])]:
            return found
        raise socket.gaierror

    def local(host: str, port: int, family: int = 0) -> str:
        for entry in resolve(host, port, family):
            if entry[0] in own:
                return own[entry[0]]
        raise OSError("Network is unreachable")

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    monkeypatch.setattr(address, "_local_towards", local)
    return own


BOTH = "2606-4700--1+131.130.1.1"


def test_a_site_advertises_the_family_that_its_system_prefers(network: dict[int, str]) -> None:
    """Any other choice would cut off a peer that has only IPv6."""
    assert advertised("", f"http://{BOTH}:1") == "2606:4700::7"
    assert address.route_to(f"http://{BOTH}:1", like="131.130.1.8") == "131.130.1.7"
    del network[socket.AF_INET6]
    assert advertised("", f"http://{BOTH}:1") == "131.130.1.7"


@pytest.mark.parametrize(
    "own, other, chosen",
    [
        ("131.130.1.7", "131.130.1.8", "131.130.1.7"),
        ("131.130.1.7", "2606:4700::8", "2606:4700::7"),
        ("2606:4700::7", "131.130.1.8", "2606:4700::7"),
        (BOTH, "131.130.1.8", "131.130.1.1"),
        (BOTH, "2606:4700::8", "2606:4700::1"),
        (BOTH, BOTH, BOTH),
    ],
)
def test_gloo_listens_in_the_family_of_all_members(
    network: object, own: str, other: str, chosen: str
) -> None:
    assert address.in_shared_family(own, [own, other]) == chosen


def test_the_error_for_an_address_of_a_nat_gateway_names_the_hub() -> None:
    with pytest.raises(
        UserError, match=r'island\.advertise = 192\.0\.2\.99: .*NAT, use transport\.kind = "hub"'
    ):
        bind("192.0.2.99", 29600)


def test_without_a_negotiation_all_sites_keep_the_family_of_the_system(network: dict[int, str]) -> None:
    assert advertised("", f"http://{BOTH}:1") == "2606:4700::7"
    network[socket.AF_INET] = "10.0.0.7"
    assert advertised("", f"http://{BOTH}:1") == "2606:4700::7"
