"""Headless Chromium that can reach only loopback."""

import base64
import os
import shutil
from pathlib import Path
from typing import Any

import pytest
from selenium import webdriver
from selenium.webdriver.support.wait import WebDriverWait

FLAGS = (
    "--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking",
    "--disable-component-update", "--disable-sync", "--disable-dev-shm-usage", "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1", "--window-size=1400,1150",
)  # fmt: skip


class Browser(webdriver.Chrome):
    def __init__(self) -> None:
        program, driver = shutil.which("chromium"), shutil.which("chromedriver")
        if not (program and driver):
            pytest.skip("needs chromium and chromedriver")
        options = webdriver.ChromeOptions()
        options.binary_location = program
        for flag in (*FLAGS, *(["--no-sandbox"] if os.geteuid() == 0 else [])):
            options.add_argument(flag)
        super().__init__(options, webdriver.ChromeService(driver))

    def open(self, url: str) -> None:
        """Load a page and wait until it is drawn."""
        self.get("about:blank")
        self.errors()
        self.get(url)
        self.until("document.body.dataset.drawn")

    def emulate(self, width: int, height: int, *, is_phone: bool = False, is_dark: bool = False) -> None:
        """Set the screen for the pages that are opened next. A phone has a touch screen."""
        screen = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": is_phone}
        self.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", screen)
        self.execute_cdp_cmd("Emulation.setTouchEmulationEnabled", {"enabled": is_phone})
        scheme = {"name": "prefers-color-scheme", "value": "dark" if is_dark else "light"}
        self.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": [scheme]})

    def mouse(self, action: str, x: float, y: float, *, is_down: bool = False, clicks: int = 1) -> None:
        """Send "Moved", "Pressed" or "Released" at a point of the viewport."""
        button = "left" if is_down or action != "Moved" else "none"
        event = {"type": f"mouse{action}", "x": x, "y": y, "button": button, "clickCount": clicks}
        self.execute_cdp_cmd("Input.dispatchMouseEvent", event)

    def touch(self, *path: tuple[float, float]) -> None:
        """Move a finger along these points of the viewport. One point is a tap."""
        for index, (x, y) in enumerate(path):
            event = {"type": "touchMove" if index else "touchStart", "touchPoints": [{"x": x, "y": y}]}
            self.execute_cdp_cmd("Input.dispatchTouchEvent", event)
        self.execute_cdp_cmd("Input.dispatchTouchEvent", {"type": "touchEnd", "touchPoints": []})

    def save_page(self, path: Path) -> None:
        """Store a PNG picture of the whole page."""
        size = self.execute_cdp_cmd("Page.getLayoutMetrics", {})["cssContentSize"]
        options = {"captureBeyondViewport": True, "clip": size | {"scale": 1}}
        path.write_bytes(base64.b64decode(self.execute_cdp_cmd("Page.captureScreenshot", options)["data"]))

    def value(self, expression: str) -> Any:
        return self.execute_script(f"return {expression}")

    def until(self, expression: str) -> None:
        WebDriverWait(self, 120, 0.1).until(lambda _: self.value(expression))

    def texts(self, selector: str) -> list[str]:
        return self.value(f"[...document.querySelectorAll({selector!r})].map(node => node.textContent)")

    def errors(self) -> list[str]:
        """Return the new console errors, which include blocked and failed requests."""
        return [entry["message"] for entry in self.get_log("browser") if entry["level"] == "SEVERE"]
