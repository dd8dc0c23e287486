"""An operator uses the dashboard and the report in Chromium, on a desktop and on a phone.

Each test leaves its screenshots in its temporary folder, which pytest's `--basetemp` keeps.
"""

import base64
import random
import subprocess
import sys
import time
from contextlib import contextmanager

import pytest
from selenium.webdriver.support.wait import WebDriverWait

from harness.event_logs import EventLog
from tests.helpers.browser import Browser
from tests.helpers.timeouts import HANG_S
from torchtitan_diloco.cli import dispatch

TOKEN = "the-token-of-the-reader"
SITES = ("lumi", "leonardo-booster-partition", "marenostrum")
SPIKE_STEP = 1234
SCREENS = {
    "desktop": {"width": 1400, "height": 900},
    "phone": {"width": 375, "height": 700, "is_phone": True},
    "dark-phone": {"width": 375, "height": 700, "is_phone": True, "is_dark": True},
}
# Both return the texts that fail.
CUT_OFF = """
[...document.querySelectorAll("h1, h2, p, li, td, button, svg text")].filter((node) => {
  const box = node.getBoundingClientRect();
  const frame = (node.closest(".js-plotly-plot, section") ?? document.body).getBoundingClientRect();
  const overflows = node instanceof HTMLElement && node.scrollWidth > node.clientWidth + 1;
  const excess = Math.max(frame.left - box.left, box.right - frame.right, box.bottom - frame.bottom);
  return box.width && (overflows || excess > 1 || node.textContent.includes("…"));
}).map((node) => node.textContent)
""".strip()
FAINT = """
[...document.querySelectorAll("h1, h2, p, li, td, th, button, svg text")].filter((node) => {
  const light = (color) => color.match(/[\\d.]+/g).slice(0, 3).map((value) => ((value / 255 + 0.055) / 1.055) ** 2.4)
    .reduce((sum, value, i) => sum + value * [0.2126, 0.7152, 0.0722][i], 0.05);
  const style = getComputedStyle(node);
  const text = light(node instanceof HTMLElement ? style.color : style.fill);
  const ground = light(getComputedStyle(node.closest("section, body")).backgroundColor);
  return node.textContent && Math.max(text / ground, ground / text) < 4.5;
}).map((node) => node.textContent)
""".strip()


@pytest.fixture(scope="module")
def browser():
    with Browser() as started:
        started.execute_cdp_cmd("Network.enable", {})
        login = "Basic " + base64.b64encode(f"reader:{TOKEN}".encode()).decode()
        started.execute_cdp_cmd("Network.setExtraHTTPHeaders", {"headers": {"authorization": login}})
        yield started


@pytest.fixture(scope="module")
def long_run(tmp_path_factory):
    """Three sites, of which the first has one loss of 10 among losses of 2.5, and the last has died."""
    run, noise = tmp_path_factory.mktemp("runs") / "llama3-14b", random.Random(0)
    for island, site in enumerate(SITES):
        log = EventLog(island, 3, time.time() - 3600)
        job = {"deadline": log.t + 86400, "jobs_left": 9, "nodes": 64, "run_steps": 8000, "last_step": 8000}
        log.start(method="diloco", site=site, sync_every=10, package_version="1.0.0", **job).join()
        for step in range(1, 1501 if island == 2 else 3001):
            loss = 10.0 if (island, step) == (0, SPIKE_STEP) else noise.gauss(2.5, 0.02)
            log.train(1, [0, 1] if step > 1500 else None, loss=loss, tokens=4 << 20, mfu=0.41)
            if step % 300 == 0:
                log.event("validation", loss=2.4 + 60 / step).event("checkpoint")
                log.event("account", counts={"steps": step, "trained": step << 22, "merged": step << 22})
        log.write(run)
    return run


@contextmanager
def serving(run, tmp_path, interval_s):
    token = tmp_path / "token"
    token.touch(0o600)
    token.write_text(TOKEN)
    command = [sys.executable, "-m", "torchtitan_diloco", "status", run, "--serve", "--bind", "127.0.0.1:0"]
    command += ["--token-file", token, "--interval", str(interval_s)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        try:
            yield server.stdout.readline().split()[-1]
        finally:
            server.kill()


@pytest.fixture(scope="module")
def pages(long_run, tmp_path_factory):
    """Page -> its URL and the title of its training loss."""
    folder = tmp_path_factory.mktemp("pages")
    assert dispatch(["report", str(long_run), "-o", str(folder / "report.html")]) == 0
    with serving(long_run, folder, 3600) as url:
        yield {
            "dashboard": (url, "Training loss"),
            "report": ((folder / "report.html").as_uri(), "Training loss by tokens"),
        }


def chart(title):
    return f"[...document.querySelectorAll('h2')].find((h) => h.textContent === {title!r}).nextSibling"


def centre_of(browser, title, selector):
    """Scroll to a chart, and return the middle of an element in it."""
    browser.value(f"{chart(title)}.scrollIntoView({{block: 'center'}})")
    box = browser.value(f"{chart(title)}.querySelector({selector!r}).getBoundingClientRect().toJSON()")
    return box["x"] + box["width"] / 2, box["y"] + box["height"] / 2


def hover_lines(browser):
    browser.until("document.querySelector('.hovertext')")
    return browser.texts(".hovertext .line")


@pytest.mark.parametrize("screen", SCREENS)
@pytest.mark.parametrize("page", ["dashboard", "report"])
def test_no_text_is_cut_off_or_faint(browser, pages, page, screen, tmp_path):
    browser.emulate(**SCREENS[screen])
    browser.open(pages[page][0])
    assert browser.value("document.documentElement.scrollWidth") <= SCREENS[screen]["width"]
    cut_off, faint = browser.value(CUT_OFF), browser.value(FAINT)
    browser.save_page(tmp_path / f"{page}-{screen}.png")
    assert cut_off == faint == browser.errors() == []
    assert any("island 2 (marenostrum) has crashed" in text for text in browser.texts("li"))


@pytest.mark.parametrize("screen", ["desktop", "dark-phone"])
@pytest.mark.parametrize("page, owner", [("dashboard", "island 0 (lumi)"), ("report", "on island 0")])
def test_a_single_spike_is_visible_and_names_its_island_and_step(
    browser, pages, page, owner, screen, tmp_path
):
    url, title = pages[page]
    browser.emulate(**SCREENS[screen])
    browser.open(url)
    assert browser.value(f"{chart(title)}.layout.yaxis.range[1]") >= 10
    assert browser.value(f"{chart(title)}.querySelectorAll('.point').length") == 1
    point = centre_of(browser, title, ".point")
    if screen == "desktop":
        browser.mouse("Moved", *point)
    else:
        browser.touch(point)
    text = " ".join(hover_lines(browser))
    browser.save_screenshot(tmp_path / f"{page}-{screen}-spike.png")
    assert (
        owner in text and "mean training loss" in text and f"highest 10.0000 at step {SPIKE_STEP:,}" in text
    )
    assert browser.value(CUT_OFF) == []


def test_a_held_out_loss_names_its_island_and_step_and_the_legend_hides_it(browser, pages):
    browser.emulate(**SCREENS["desktop"])
    browser.open(pages["dashboard"][0])
    for index in (0, 2):
        browser.value(f"{chart('Held-out loss')}.nextSibling.children[{index}].click()")
    browser.until(f"{chart('Held-out loss')}.querySelectorAll('.trace').length === 1")
    browser.mouse("Moved", *centre_of(browser, "Held-out loss", ".point"))
    assert hover_lines(browser) == [f"island 1 ({SITES[1]})", "step 300", "held-out loss 2.6000"]


def test_a_chart_can_be_downloaded(browser, pages, tmp_path):
    browser.emulate(**SCREENS["desktop"])
    browser.open(pages["report"][0])
    browser.execute_cdp_cmd(
        "Browser.setDownloadBehavior", {"behavior": "allow", "downloadPath": str(tmp_path)}
    )
    title = pages["report"][1]
    browser.value(f"{chart(title)}.querySelector('[data-title^=Download]').click()")
    WebDriverWait(browser, HANG_S).until(lambda _: (tmp_path / f"{title}.png").exists())


@pytest.mark.parametrize("page", ["dashboard", "report"])
def test_a_swipe_across_a_chart_scrolls_the_page(browser, pages, page):
    url, title = pages[page]
    browser.emulate(**SCREENS["phone"])
    browser.open(url)
    x, y = centre_of(browser, title, ".nsewdrag")
    before = browser.value("scrollY")
    browser.touch(*((x + i, y + 60 - 12 * i) for i in range(11)))
    browser.until(f"scrollY > {before + 50}")
    assert browser.value(f"{chart(title)}.layout.xaxis.autorange")


def test_a_zoom_outlasts_new_units_panels_and_islands(browser, tmp_path):
    def zoom_s(unit):
        return [unit * value for value in browser.value(f"{timeline}.layout.xaxis.range")]

    run, timeline = tmp_path / "run", chart("Timeline")
    log = EventLog(t=time.time() - 9000).start().join().train(80).event("drain")
    log.write(run)
    browser.emulate(**SCREENS["desktop"])
    with serving(run, tmp_path, 0.3) as url:
        browser.open(url)
        browser.execute_cdp_cmd("Emulation.setFocusEmulationEnabled", {"enabled": True})
        x, y = centre_of(browser, "Timeline", ".nsewdrag")
        browser.mouse("Pressed", x - 200, y)
        for offset in (-100, 0, 200):
            browser.mouse("Moved", x + offset, y, is_down=True)
        browser.mouse("Released", x + 200, y)
        browser.until(f"{timeline}.layout.xaxis.autorange === false")
        zoomed = zoom_s(1)
        assert 20 < zoomed[0] < zoomed[1] < 80
        for after_s, unit, symbol in ((100, 60, "min"), (8000, 3600, "h")):
            log.start(after_s).join(log.step).event("account", counts={"steps": 80, "trained": 8000})
            log.train(10).event("drain").write(run)
            EventLog(1, t=log.t).start().event("drain").write(run)
            browser.until(f"{timeline}.querySelector('.xtitle')?.textContent.endsWith('({symbol})')")
            assert zoom_s(unit) == pytest.approx(zoomed)
        browser.save_screenshot(tmp_path / "dashboard-zoomed.png")
        browser.value(f"{timeline}.querySelector('[data-title=\"Zoom out\"]').click()")
        browser.until(f"{timeline}.layout.xaxis.range[1] > 2")
        assert browser.errors() == []


def test_a_tab_whose_server_has_been_gone_for_days_gives_the_age_and_the_date(browser, long_run, tmp_path):
    browser.emulate(**SCREENS["dark-phone"])
    with serving(long_run, tmp_path, 2) as url:
        browser.open(url)
    browser.until("document.body.classList.contains('offline')")
    year = browser.value("new Date().getFullYear()")
    browser.execute_script("const now = Date.now; Date.now = () => now() + 3 * 86400e3")
    browser.until(
        "document.querySelector('#connection').textContent.startsWith('No update for 3 days, since')"
    )
    browser.save_screenshot(tmp_path / "dashboard-offline.png")
    assert str(year) in browser.texts("#connection")[0]
    assert browser.value(CUT_OFF) == browser.value(FAINT) == []
