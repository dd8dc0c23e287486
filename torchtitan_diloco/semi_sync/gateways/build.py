"""Choose an island's gateways, and build the data path, storage and compressor that go with them."""

import os
import socket
from collections.abc import Callable, Sequence

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.data_path import BackgroundDataPath, DataPath
from torchtitan_diloco.island.rank_pool import RankPool
from torchtitan_diloco.net.outer_factory import build_merger
from torchtitan_diloco.outer.fragments import Fragment
from torchtitan_diloco.outer.state import StateStorage
from torchtitan_diloco.semi_sync.base import Setup
from torchtitan_diloco.semi_sync.compression import Compressor
from torchtitan_diloco.semi_sync.gateways.compression import ShardedCompressor
from torchtitan_diloco.semi_sync.gateways.storage import ShardedStorage, divide


def gateway_ranks(gateways: int | str, nodes: Sequence[str]) -> list[int]:
    """Return evenly spaced ranks, or the first of each node. ``nodes`` names each rank's node. Raises UserError."""
    if isinstance(gateways, str):
        return [nodes.index(node) for node in dict.fromkeys(nodes)]
    if gateways > len(nodes):
        raise UserError(
            f"island.gateways ({gateways}) must be at most the island's number of ranks ({len(nodes)}); lower it, or set "
            '"per_node"'
        )
    return [number * len(nodes) // gateways for number in range(gateways)]


def build_gateways(
    setup: Setup, fragments: Sequence[Fragment], make_wire: Callable[[], Compressor]
) -> tuple[DataPath, StateStorage, Compressor]:
    """Call on all ranks. ``make_wire`` builds the compressor of a single gateway. Raises UserError."""
    config = setup.config
    group = setup.group
    node = os.environ.get("GROUP_RANK") or socket.gethostname()
    gateways = [0] if setup.gateways == 1 else gateway_ranks(setup.gateways, group.all_gather(node))
    is_streaming = setup.background and config.trains_during_exchanges
    if is_streaming:
        setup.parameters.add_device_buffers(fragments)
    if len(gateways) == 1:
        path = DataPath(setup.parameters)
        if is_streaming:
            path = BackgroundDataPath(setup.parameters, fragments, RankPool())
        return path, StateStorage(setup.trace.folder), make_wire()
    held = fragments if group.rank in gateways else ()  # the other ranks only validate the settings
    try:
        merger = build_merger(
            config.codec,
            config.merge,
            config.optimizer_state,
            held,
            setup.run_id,
            setup.island,
            config.num_islands,
            config.traits.hub_clock,
            outer=config.outer,
        )
    except ValueError as error:
        raise UserError(str(error)) from error
    parts = group.broadcast([divide(merger, fragment.index, gateways) for fragment in held])
    storage = ShardedStorage(setup.trace.folder, RankPool(gateways), parts, merger)
    path = BackgroundDataPath(setup.parameters, fragments, storage.pool, parts)
    return path, storage, ShardedCompressor(setup, fragments, storage)
