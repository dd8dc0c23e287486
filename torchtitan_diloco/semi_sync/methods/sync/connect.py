"""Connect each rank to the other islands, for methods that act within inner steps."""

from datetime import timedelta
from typing import Any

import torch

from torchtitan_diloco.config.schema.diloco import IslandConfig, LighthouseConfig, TransportConfig
from torchtitan_diloco.errors import Unanswered, UserError
from torchtitan_diloco.exchange.collectives import Lockstep
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.net.run_key import RunKey
from torchtitan_diloco.util.torchft_support import import_failure, interface_problem


def open_lockstep(
    island: IslandConfig, lighthouse: LighthouseConfig, transport: TransportConfig, group: IslandGroup
) -> Lockstep:
    """Open this rank's connection. Collective; a UserError is raised on every rank."""
    try:
        from torchft.process_group import ProcessGroup

        from torchtitan_diloco.exchange.gloo.ft_manager import ManagedLockstep
    except ImportError as error:
        raise import_failure('semi_sync.method = "sync"', error) from error
    if problem := interface_problem(
        vars(ProcessGroup)
    ):  # not ``dir``, because PyTorch's group has some of those names
        raise UserError(problem)
    from torchtitan_diloco.exchange.gloo.sync_replicas import require_no_other_token
    from torchtitan_diloco.net.tcp_store import serve_store
    from torchtitan_diloco.util.listening import bind
    from torchtitan_diloco.util.network import advertised, route_to

    device_group = _nccl_group(transport.exchange_timeout_s) if transport.all_reduce == "nccl" else None

    def own_address(host: str) -> str:
        """Return ``host`` on the gateway's node, and the node's outbound address elsewhere."""
        try:
            bind(host, 0).close()
        except UserError:
            return route_to(lighthouse.address, like=host)
        return host

    def link(store: str, host: str, key: RunKey, held: object = None) -> Lockstep:
        return ManagedLockstep(
            held=held,
            device_group=device_group,
            rank=group.rank,
            ranks=group.size,
            store=store,
            host=host,
            listen=own_address(host),
            island=island,
            lighthouse=lighthouse,
            key=key,
            timeout_s=transport.exchange_timeout_s,
        )

    mine: Lockstep | None = None
    where: tuple[str, str, RunKey] | UserError | None = None
    if group.is_gateway:  # the others find its ManagerServer through the store
        try:
            if not lighthouse.address:
                raise UserError(
                    "lighthouse.address is empty: start one with `torchtitan-diloco lighthouse` and give its address "
                    "(http://HOST:PORT)"
                )
            key = RunKey.of(transport)
            require_no_other_token(lighthouse, key)
            host = advertised(island.advertise, lighthouse.address)
            held, store = serve_store(host, island.port, timedelta(seconds=transport.exchange_timeout_s))
            mine = link(store, host, key, held)
            where = store, host, key
        except UserError as error:
            where = error
        except Exception as error:  # noqa: BLE001 - TorchFT's have many types, and every rank must learn of it
            where = Unanswered(
                f"lighthouse.address = {lighthouse.address}: no Lighthouse answers there ({error}); start one with "
                "`torchtitan-diloco lighthouse` or correct the address"
            )
    # The gateway's error is broadcast instead of the address, so that no rank is left waiting here.
    where = group.broadcast(where)
    if isinstance(where, UserError):
        raise where
    assert where is not None
    return mine or link(*where)


def _nccl_group(timeout_s: float) -> Any:
    from torchft.process_group import ProcessGroupNCCL

    if not torch.accelerator.is_available():
        raise UserError('transport.all_reduce = "nccl" needs GPUs; use "gloo" on a CPU')
    return ProcessGroupNCCL(timedelta(seconds=timeout_s))
