"""The dashboard and the report in headless Chromium."""

import base64
import signal
import subprocess
import sys
import time

import httpx
import pytest

from harness.event_logs import EventLog
from tests.helpers.browser import Browser
from tests.helpers.languages import FORGOTTEN, NAMES, multilingual
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.observe.views.sources import SHOWN_SOURCES

pytestmark = pytest.mark.ci

NAME = "<b>a&amp;b<img src=x>"
ERROR = "</script><!--<script>document.title = 'run'</script> $data"
TOKEN = "the-token-of-the-reader"
DRAWN = "section:has(.trace path) h2"


@pytest.fixture(scope="module")
def browser():
    with Browser() as started:
        yield started


def write_run(run):
    EventLog(1).start().join().train(20).event("error", kind="config", message=ERROR).write(run)
    log = EventLog(t=time.time()).start(site=NAME).event("heal", 1, seconds=1).join().train(30)
    log.event("validation", loss=3.0).event("consensus", cosine=0.5).write(run)
    return log


def test_the_report_is_self_contained_and_shows_html_as_text(browser, tmp_path):
    runs, page = [tmp_path / NAME, tmp_path / "other"], tmp_path / "report.html"
    for run in runs:
        write_run(run)
    assert dispatch(["report", *map(str, runs), "-o", str(page)]) == 0
    browser.open(page.as_uri())
    charts = [
        f"{kind} loss by {x}" for kind in ("Held-out", "Training") for x in ("tokens", "wall time", "bytes")
    ]
    assert browser.texts(DRAWN) == [*charts, f"Timeline: {NAME}", "Timeline: other"]
    assert {NAME, ERROR, "3.0000"} <= set(browser.texts("td"))
    assert browser.texts(".legend button")[:2] == [NAME, "other"]
    assert browser.texts("img, b") == browser.errors() == []
    assert browser.value("performance.getEntriesByType('resource')") == []


def test_the_dashboard_needs_the_token_updates_and_shows_an_outage(browser, tmp_path):
    run, token = tmp_path / NAME, tmp_path / "token"
    log = write_run(run)
    token.touch(0o600)
    token.write_text(TOKEN)
    command = [sys.executable, "-m", "torchtitan_diloco", "status", run, "--serve", "--bind", "127.0.0.1:0"]
    command += ["--token-file", token, "--interval", "0.5"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as server:
        try:
            url = server.stdout.readline().split()[-1]
            assert str(token) in server.stdout.readline()
            assert httpx.get(url, trust_env=False).status_code == 401
            login = {"authorization": "Basic " + base64.b64encode(f"reader:{TOKEN}".encode()).decode()}
            browser.execute_cdp_cmd("Network.enable", {})
            browser.execute_cdp_cmd("Network.setExtraHTTPHeaders", {"headers": login})
            browser.open(url)
            assert browser.texts(DRAWN) == [
                "Timeline", "Training loss", "Held-out loss", "Participation", "Bandwidth", "Consensus", "Lost time by cause",
            ]  # fmt: skip
            assert browser.texts(".legend button")[:6] == [
                "training",
                "waiting",
                "healing",
                "down",
                "crash",
                f"island 0 ({NAME})",
            ]
            assert browser.title == NAME and NAME in browser.texts("td")
            assert any(note.endswith(f"ago: {ERROR}") for note in browser.texts("section li"))
            assert browser.texts("#verdict") == ["needs attention (failed), step 30"]
            log.event("account", counts={"steps": 30, "trained": 3000}).train(7).write(run)
            browser.until("document.querySelectorAll('td')[3].textContent === '37'")
            browser.until("document.querySelectorAll('table').length === 2")
            assert browser.texts("section:has(table) h2") == ["Islands", "Tokens"]
            assert browser.texts("img, b") == browser.errors() == []
            requests = browser.value("performance.getEntriesByType('resource').map(entry => entry.name)")
            assert set(requests) == {f"{url}/dashboard.json"}
            server.send_signal(signal.SIGINT)
            assert (server.communicate()[0], server.returncode) == ("", 0)
            browser.until("document.querySelector('#connection').textContent.startsWith('No update for')")
        finally:
            server.kill()


@pytest.mark.slow
@pytest.mark.parametrize("width", [360, 1400])
def test_the_dashboard_of_a_hundred_languages(tmp_path, width):
    run, token = tmp_path / "run", tmp_path / "token"
    log = multilingual(EventLog(t=time.time() - 62).start().join())
    log.write(run)
    EventLog(1, t=time.time() - 10).start().join().train(5).event("error", message="killed").write(run)
    token.touch(0o600)
    token.write_text(TOKEN)
    command = [sys.executable, "-m", "torchtitan_diloco", "status", run, "--serve", "--bind", "127.0.0.1:0"]
    command += ["--token-file", token, "--interval", "0.5"]
    with Browser() as browser, subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        try:
            url = server.stdout.readline().split()[-1]
            browser.emulate(width, 800, is_phone=width < 600)
            browser.open(url.replace("//", f"//reader:{TOKEN}@"))
            current, later, held_out, worse = browser.texts("#notes li")
            assert current == f"In stage 2, which was due at 1,000 tokens ({FORGOTTEN} = 0)."
            assert later == "Stage 3 begins at 1,000,000 tokens (batch_scale = 2)."
            assert held_out.endswith("at step 60 of island 0") and FORGOTTEN in worse
            assert browser.texts("#verdict") == ["training (island 1 is down), step 60"]
            dot = "getComputedStyle(document.querySelector('#verdict'), '::before').backgroundColor"
            assert browser.value(dot) == "rgb(242, 177, 52)"

            sources = "[...document.querySelectorAll('section')].find(each => each.querySelectorAll('button').length > 150)"
            curves = f"{sources}.querySelectorAll('.scatterlayer .trace').length"
            assert browser.value(curves) == SHOWN_SOURCES
            assert browser.texts(".long td")[0] == FORGOTTEN
            assert len(browser.texts(".long tbody tr")) == len(NAMES)
            assert browser.value("document.documentElement.scrollWidth") <= width
            assert (
                browser.value(
                    "Math.max(...[...document.querySelectorAll('section')].map(each => each.offsetHeight))"
                )
                < 800
            )

            # A chosen curve and the keyboard's focus outlast an update.
            browser.execute_script(
                f"const entry = {sources}.querySelector('.legend').lastChild; entry.focus(); entry.click()"
            )
            log.train(7).write(run)
            browser.until("document.querySelectorAll('td')[3].textContent === '67'")
            browser.until(f"{curves} === {SHOWN_SOURCES + 1}")
            assert browser.value("document.activeElement.textContent") == NAMES[-2]
            assert browser.errors() == []
        finally:
            server.kill()
