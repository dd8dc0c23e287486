"""Fast checks that the launcher runs before it starts any trainer."""

import errno
import importlib.util
import logging
import socket
from collections.abc import Iterable

from torchtitan_diloco.config.parsing.islands import for_island
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.tokenizer import tokenizer_folder
from torchtitan_diloco.data.preparing.tokenizer import open_tokenizer
from torchtitan_diloco.data.reading.chat import EARLIER, Conversations, chat_files
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.net.auth_tokens import require_files
from torchtitan_diloco.net.reachability import needs_hub

logger = logging.getLogger(__name__)


def require_free_port(config: RunConfig, host: str = "127.0.0.1") -> None:
    """Raise UserError if ``island.port`` is unavailable or several local islands would share it."""
    port, islands = config.island.port, config.semi_sync.num_islands
    if not port or config.semi_sync.traits.standalone:
        return
    if islands > 1:
        raise UserError(
            f"island.port: is {port}, but the {islands} islands that `run` starts on this machine cannot share it; "
            "leave it out and each takes a free one"
        )
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
            probe.listen(1)
        except OSError as error:
            why = "taken" if error.errno == errno.EADDRINUSE else f"unavailable ({error.strerror})"
            raise UserError(
                f"island.port: {port} is {why} on this machine; choose another, or 0 for a free one"
            ) from None


def require_hub_files(config: RunConfig, islands: Iterable[int]) -> None:
    """Raise UserError if an island cannot read its token or CA file."""
    if needs_hub(config):
        for island in islands:
            require_files(for_island(config, island).transport)


def require_full_batches(config: RunConfig, ranks: list[int], sequences: int, path: str) -> None:
    """Raises UserError where an island's share of the corpus at ``path`` does not fill a batch of all its ranks.

    ranks: processes of each island. sequences: of the whole corpus.
    """
    from torchtitan_diloco.data.reading.corpus_size import require_batch

    layout = config.parallelism
    per_replica = (
        layout.tensor_parallel_degree * layout.pipeline_parallel_degree * layout.context_parallel_degree
    )
    require_batch(
        path=path,
        sequences=sequences,
        seq_len=config.training.seq_len,
        num_islands=config.semi_sync.num_islands,
        dp_ranks=max(1, max(ranks) // per_replica),
        local_batch_size=config.training.local_batch_size,
    )


def require_torchft() -> None:
    """Raise UserError where TorchFT is not installed."""
    if importlib.util.find_spec("torchft") is None:
        raise UserError(
            "lighthouse: torchft is not installed (it has no aarch64 wheel, and none for Python 3.14 or newer); use "
            'transport.kind = "hub" or Python 3.13 on x86-64, or set lighthouse.address to a Lighthouse elsewhere'
        )


def require_chat_files(config: RunConfig) -> None:
    """Check an island's files of conversations, and warn about those that are too long. Raises UserError."""
    if config.training.chat_encoding == EARLIER:  # that encoding needs TorchTitan, so the islands check
        return
    for file in chat_files(config):
        tokenizer = open_tokenizer(tokenizer_folder(config.model.hf_assets_path))
        Conversations(file, tokenizer, config.training.seq_len)
