"""Declared properties of methods and transports. Other code asks for a trait instead of comparing names.

The built-in ones are declared here, apart from their implementations, so that commands can read them without importing
torch. A plug-in transport declares its own when its module is imported.
"""

from contextlib import suppress
from dataclasses import dataclass

from torchtitan_diloco.outer.registry import TRANSPORT, import_plugin, require_dataclass


@dataclass(frozen=True, kw_only=True, slots=True)
class MethodTraits:
    """Properties of a ``semi_sync.method``. The defaults apply to third-party methods."""

    standalone: bool = False
    """Islands exchange nothing."""
    per_step: bool = False
    """All ranks all-reduce gradients at every step, through the Lighthouse and whatever ``transport.kind`` is."""
    outer_loop: bool = False
    """The gateway keeps an outer state and exchanges it over ``transport.kind``."""
    shared_anchor: bool = False
    """All islands step one anchor with the built-in outer loop, which can run in the background and on several gateways."""
    hub_clock: bool = False
    """The hub schedules slots and merges a quorum, and islands never wait for a result."""
    sends_moments: bool = False
    """Slots can carry Adam's moments, for Fisher merging and ``semi_sync.optimizer_state``."""
    gossip: bool = False
    """Each island has its own outer state and exchanges messages with partners, without a commit protocol."""
    plain_average: bool = False
    """The global parameters are the mean of the local ones; ``semi_sync.outer`` is unused."""
    token_budget: bool = False
    """The learning rates and the end of the run can follow ``training.tokens``."""

    @property
    def averages_buffers(self) -> bool:
        """Whether the method can average a model's buffers. A plug-in computes its own deltas."""
        return self.shared_anchor or self.gossip

    @property
    def has_slots(self) -> bool:
        """Whether islands synchronize in slots, every ``sync_every`` steps."""
        return not (self.standalone or self.per_step)


@dataclass(frozen=True, kw_only=True, slots=True)
class TransportTraits:
    """Properties of a ``transport.kind``. The defaults apply to a plug-in that declares none."""

    peer_to_peer: bool = False
    """Islands find each other through the Lighthouse and connect directly."""
    hub_http: bool = False
    """Islands connect to a hub at ``transport.urls``."""
    hub_files: bool = False
    """Islands reach a hub through files in ``transport.dir``."""
    hub_link: bool = False
    """Islands reach a hub in some other way, which the transport sets up from its own options."""
    in_process: bool = False
    """The transport cannot reach another process."""
    sharded: bool = False
    """It can transfer tensors that several gateways hold. Any of the first four traits implies that."""
    mailbox: bool = False
    """Gossip may use the built-in ``Mailbox`` in its place: the hub's with ``hub_http``, otherwise the direct one."""

    @property
    def uses_hub(self) -> bool:
        return self.hub_http or self.hub_files or self.hub_link

    @property
    def shards_payloads(self) -> bool:
        """Whether it can transfer tensors that several gateways hold."""
        return self.peer_to_peer or self.uses_hub or self.sharded

    @property
    def uses_sockets(self) -> bool:
        return self.peer_to_peer or self.hub_http


METHODS = {
    "none": MethodTraits(standalone=True, token_budget=True),
    "sync": MethodTraits(per_step=True),
    "local_sgd": MethodTraits(
        outer_loop=True, shared_anchor=True, sends_moments=True, plain_average=True, token_budget=True
    ),
    "decoupled": MethodTraits(
        outer_loop=True, hub_clock=True, shared_anchor=True, sends_moments=True, token_budget=True
    ),
    "diloco": MethodTraits(outer_loop=True, shared_anchor=True, sends_moments=True, token_budget=True),
    "gossip": MethodTraits(outer_loop=True, gossip=True),
}

TRANSPORTS: dict[str, TransportTraits] = {}
_TRANSPORT_OPTIONS: dict[str, type | None] = {}


def declare_transport(name: str, traits: TransportTraits, options: type | None = None) -> None:
    """See ``exchange.transport.register_transport``."""
    require_dataclass(options)
    TRANSPORTS[name], _TRANSPORT_OPTIONS[name] = traits, options


declare_transport("gloo", TransportTraits(peer_to_peer=True, mailbox=True))
declare_transport("memory", TransportTraits(in_process=True))
declare_transport("hub", TransportTraits(hub_http=True, mailbox=True))
declare_transport("spool", TransportTraits(hub_files=True))


def method_traits(name: str) -> MethodTraits:
    return METHODS.get(name, MethodTraits())


def transport_traits(name: str) -> TransportTraits:
    """Return a transport's traits, importing its plug-in if one is installed."""
    with suppress(ValueError):  # loading a configuration reports a broken plug-in
        import_plugin(TRANSPORT, name)
    return TRANSPORTS.get(name, TransportTraits())


def transport_options(name: str) -> type | None:
    """Return the dataclass of a transport's options, if any. Raises ValueError if its plug-in is broken."""
    import_plugin(TRANSPORT, name)
    return _TRANSPORT_OPTIONS.get(name)
