"""Takes the README's screenshots of the web page: ``python -m tools.screenshots http://127.0.0.1:8000``.

Use a freshly started cluster with two workers of each kind on an idle machine: the screenshots show its speed, and a
repeated prompt would be drafted from its earlier response.
"""

from __future__ import annotations

import argparse
import shutil
from pathlib import Path
from typing import Any

from playwright.sync_api import sync_playwright

FOLDER = Path(__file__).parents[1] / "docs" / "pictures"
SIZE = {"width": 1280, "height": 800}
TIMEOUT_MS = 300_000
SONG = "Write a short song about cycling with a chorus that comes three times."
STEPS = "Explain step by step how riders save energy by riding in a line."


def main() -> None:
    """Capture a finished comparison in the light theme and a running request in the dark theme."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("url", help="the cluster's HTTP ingress")
    url = parser.parse_args().url
    FOLDER.mkdir(parents=True, exist_ok=True)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=["--no-sandbox"])
        light = _submit(browser, url, "light", SONG, tokens=110, compare=True)
        light.locator(".outcome", has_text="times as fast").wait_for()
        _hover_draft_token(light).screenshot(path=FOLDER / "page-light.png")
        dark = _submit(browser, url, "dark", STEPS, tokens=600, compare=False)
        dark.locator("#map path").wait_for(state="attached")
        dark.locator(".token").nth(110).wait_for()
        _hover_draft_token(dark).screenshot(path=FOLDER / "page-dark.png")
        browser.close()


def _submit(browser: Any, url: str, scheme: str, prompt: str, *, tokens: int, compare: bool) -> Any:
    page = browser.new_page(viewport=SIZE, color_scheme=scheme)
    page.set_default_timeout(TIMEOUT_MS)
    page.goto(url)
    page.get_by_text("Options").click()
    page.get_by_label("Temperature").fill("0")
    page.get_by_label("Max tokens").fill(str(tokens))
    page.keyboard.press("Escape")
    page.get_by_label("Compare with speculation off").set_checked(compare)
    page.get_by_label("Message").fill(prompt)
    page.get_by_role("button", name="Send").click()
    return page


def _hover_draft_token(page: Any) -> Any:
    page.locator(".token.accepted").nth(12).hover()
    return page


if __name__ == "__main__":
    main()
