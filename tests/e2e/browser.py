"""Pages in the machine's Chromium."""

from contextlib import asynccontextmanager

import pytest

from tests.support.installed import missing, program
from tests.support.waiting import PATIENCE_S

PHONE = {"viewport": {"width": 390, "height": 780}, "has_touch": True, "is_mobile": True}
on_browser_loop = pytest.mark.asyncio(loop_scope="module")
"""Runs a test on the event loop of the ``browser`` fixture."""


@asynccontextmanager
async def chromium():
    path = program("chromium", "chromium-browser", "google-chrome")
    try:
        from playwright.async_api import async_playwright  # optional, and slow to import
    except ImportError:
        missing("playwright is not installed")
    async with (
        async_playwright() as driver,
        await driver.chromium.launch(executable_path=path, args=["--disable-gpu"], timeout=1e3 * PATIENCE_S) as browser,
    ):
        yield browser


@asynccontextmanager
async def blank_page(browser, errors, is_allowed, **device):
    """A page with its own cookies and storage.

    Script errors, console errors and the URLs of requests that are not allowed are appended to ``errors``.
    """
    async with await browser.new_page(**device) as page:
        page.set_default_timeout(1e3 * PATIENCE_S)
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.on("console", lambda message: errors.append(message.text) if message.type == "error" else None)
        page.on("request", lambda request: None if is_allowed(request) else errors.append(request.url))
        yield page


_SEND_FILE = """([kind, bytes, name, type]) => {
    const data = new DataTransfer();
    data.items.add(new File([new Uint8Array(bytes)], name, { type }));
    const Type = kind === "paste" ? ClipboardEvent : DragEvent;
    document.dispatchEvent(new Type(kind, { clipboardData: data, dataTransfer: data }));
}"""


async def paste_file(page, content, name="image.png", media_type="image/png"):
    await page.evaluate(_SEND_FILE, ["paste", list(content), name, media_type])


async def drop_file(page, content, name, media_type):
    await page.evaluate(_SEND_FILE, ["drop", list(content), name, media_type])
