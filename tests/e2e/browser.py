"""A page in the machine's Chromium."""

import shutil
from contextlib import asynccontextmanager

import pytest

from tests.waiting import PATIENCE_S

playwright = pytest.importorskip("playwright.async_api", reason="playwright is not installed")
CHROMIUM = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
PHONE = {"viewport": {"width": 390, "height": 780}, "has_touch": True, "is_mobile": True}
needs_chromium = pytest.mark.skipif(CHROMIUM is None, reason="no chromium on this machine")


@asynccontextmanager
async def blank_page(errors, is_allowed, **device):
    """Script errors, console errors and the URLs of requests that are not allowed are appended to ``errors``."""
    async with playwright.async_playwright() as driver:
        browser = await driver.chromium.launch(
            executable_path=CHROMIUM, args=["--no-sandbox"], timeout=1e3 * PATIENCE_S
        )
        page = await browser.new_page(**device)
        page.set_default_timeout(1e3 * PATIENCE_S)
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.on("console", lambda message: errors.append(message.text) if message.type == "error" else None)
        page.on("request", lambda request: None if is_allowed(request) else errors.append(request.url))
        yield page
        await browser.close()
