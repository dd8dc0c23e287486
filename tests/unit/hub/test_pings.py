"""``alerts.ping_file``: the hub's pings to a service that reports when they stop."""

import asyncio
import time

import pytest

from tests.helpers.timeouts import until
from tests.helpers.webhook import SECRET, webhook
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.monitoring import AlertsConfig
from torchtitan_diloco.net.alerts import Pings
from torchtitan_diloco.store.folder import RunPaths
from torchtitan_diloco.workflows.run import server


@pytest.fixture
def service(tmp_path):
    with webhook(tmp_path / "url") as receiver:
        yield receiver


def beside_pings(service, scenario):
    async def main():
        task = asyncio.create_task(
            Pings(AlertsConfig(ping_file=str(service.file), ping_interval_s=0.01)).run()
        )
        await scenario(lambda count: asyncio.to_thread(until, lambda: service.requests >= count))
        task.cancel()

    asyncio.run(main())


def test_pings_stop_while_the_event_loop_is_blocked(service):
    async def scenario(pinged):
        await pinged(2)
        before = service.requests
        time.sleep(0.3)
        assert service.requests <= before + 1  # one may have been under way
        await pinged(before + 3)

    beside_pings(service, scenario)


def test_a_failing_service_is_logged_once_without_its_url(service, caplog):
    caplog.set_level("INFO")
    service.status = 404

    async def scenario(pinged):
        await pinged(3)
        service.status = 200
        await pinged(service.requests + 3)

    beside_pings(service, scenario)
    assert ["HTTP 404" in message for message in caplog.messages] == [True, False]
    assert "alerts.ping_file" in caplog.text and SECRET not in caplog.text


def test_alerts_test_sends_a_ping_and_mistakes_do_not_show_the_url(service, tmp_path, capsys):
    file = tmp_path / "run.toml"
    file.write_text(f'[alerts]\nping_file = "{service.file}"\n')
    assert dispatch(["alerts", "test", str(file)]) == 0 and service.requests == 1
    service.file.chmod(0o644)
    assert dispatch(["alerts", "test", str(file)]) == 2
    file.write_text(f'[alerts]\nping_file = "{service.file.read_text().strip()}"\n')
    assert dispatch(["alerts", "test", str(file)]) == 2
    said = capsys.readouterr().err
    assert "chmod 600" in said and "must name a file" in said and SECRET not in said


def test_the_hub_of_a_local_run_does_not_ping(tmp_path):
    (tmp_path / RunPaths.config).write_text('[alerts]\nping_file = "url"\n')
    _, _, file, *overrides = server.hub(tmp_path).command
    assert load_config(file, overrides).config.alerts.ping_file == ""
