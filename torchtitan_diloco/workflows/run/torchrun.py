"""torchrun for one machine, with a store that listens only on loopback. Each of torchrun's own takes all interfaces."""

from datetime import timedelta

from torch.distributed import PrefixStore, run
from torch.distributed.elastic.multiprocessing import SignalException
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError
from torch.distributed.elastic.rendezvous import (
    RendezvousInfo,
    RendezvousParameters,
    RendezvousStoreInfo,
    rendezvous_handler_registry,
)
from torch.distributed.elastic.rendezvous.static_tcp_rendezvous import StaticTCPRendezvous

from torchtitan_diloco.net.tcp_store import serve_store
from torchtitan_diloco.workflows.run.command import BACKEND

HOST = "127.0.0.1"
TIMEOUT_S = 600


class LoopbackRendezvous(StaticTCPRendezvous):
    """Serves the store of the agent and its ranks on a free port, so that concurrent runs do not collide."""

    def __init__(self, parameters: RendezvousParameters) -> None:
        self._server, _ = serve_store(HOST, 0, timedelta(seconds=TIMEOUT_S))
        super().__init__(HOST, self._server.port, 0, 1, parameters.run_id, TIMEOUT_S)

    def get_backend(self) -> str:
        return BACKEND

    def next_rendezvous(self) -> RendezvousInfo:
        store = PrefixStore(self.run_id, self._server)
        return RendezvousInfo(store, 0, 1, RendezvousStoreInfo(self.master_addr, self.master_port))


if __name__ == "__main__":
    rendezvous_handler_registry.register(BACKEND, LoopbackRendezvous)
    try:
        run.main()
    except (ChildFailedError, SignalException) as error:
        # A stack trace would point at this file, and not at the cause.
        raise SystemExit(str(error)) from None
