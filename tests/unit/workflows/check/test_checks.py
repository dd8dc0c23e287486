"""The launcher's checks before it starts any process."""

import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.run import DataSource, RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.workflows.check import findings
from torchtitan_diloco.workflows.check.inputs import require_full_batches
from torchtitan_diloco.workflows.check.preflight.gloo import require_free_port


@pytest.fixture
def config() -> RunConfig:
    return RunConfig()


@pytest.fixture
def taken_port() -> Iterator[int]:
    with socket.create_server(("127.0.0.1", 0)) as holder:
        yield holder.getsockname()[1]


def test_a_taken_port_is_refused_and_a_free_one_is_not_held(config: RunConfig, taken_port: int) -> None:
    config.island.port = taken_port
    with pytest.raises(UserError, match=rf"island.port: {taken_port} is taken"):
        require_free_port(config)
    with socket.create_server(("127.0.0.1", 0)) as other:
        config.island.port = other.getsockname()[1]
    require_free_port(config)
    require_free_port(config)


def test_islands_of_one_machine_cannot_share_a_port(config: RunConfig) -> None:
    config.island.port, config.semi_sync.num_islands = 23456, 2
    with pytest.raises(UserError, match=r"island.port: is 23456, but the 2 islands"):
        require_free_port(config)


def test_what_islands_need_at_a_hub_is_read_before_any_is_started(tmp_path: Path) -> None:
    token = tmp_path / "island-0.token"
    token.write_text("0123456789abcdef")
    token.chmod(0o600)
    file = tmp_path / "run.toml"
    file.write_text(
        f"""[semi_sync]
method = "diloco"
[transport]
kind = "hub"
[[islands]]
id = 0
transport.token_file = "{token}"
[[islands]]
id = 1
transport.token_file = "{tmp_path}/island-1.token"
"""
    )
    resolved = load_config(file, [])

    def require_hub_files(islands: list[int]) -> None:
        findings.require_no_errors(
            findings.check(resolved, findings.RUN, local_ranks=dict.fromkeys(islands, 1))
        )

    require_hub_files([0])
    with pytest.raises(UserError, match=r"transport.token_file: .*island-1.token"):
        require_hub_files([0, 1])
    resolved.config.transport.kind = "gloo"  # which needs none
    require_hub_files([0, 1])


def test_an_island_must_get_a_batch_out_of_its_share_of_the_corpus(config: RunConfig) -> None:
    config.training.local_batch_size, config.semi_sync.num_islands = 4, 2
    config.data.sources = [DataSource(path="corpus")]
    require_full_batches(config, 2, 16)
    with pytest.raises(
        UserError, match=r"data.sources.path: corpus has 15 sequences .* fewer than one batch of 8"
    ):
        require_full_batches(config, 2, 15)
    config.parallelism.tensor_parallel_degree = 2
    require_full_batches(config, 2, 8)
