"""Take the README's pictures of the page at ``/``: ``python -m tools.screenshots http://127.0.0.1:8000``.

The cluster runs already, two workers of each kind on a machine with nothing else to do, for its speed is in them; and
it has just been started, for an answer that it gave before is guessed better than others.
"""

from __future__ import annotations

import argparse
import shutil
from pathlib import Path
from typing import Any

from playwright.sync_api import sync_playwright

FOLDER = Path(__file__).parents[1] / "docs" / "pictures"
SIZE = {"width": 1280, "height": 800}
LONGEST_MS = 300_000
SONG = "Write a short song about cycling with a chorus that comes three times."
STEPS = "Explain step by step how riders save energy by riding in a line."


def main() -> None:
    """One picture of a finished comparison, in light; one of an answer under way, in dark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("url", help="the cluster's HTTP ingress")
    url = parser.parse_args().url
    FOLDER.mkdir(parents=True, exist_ok=True)
    with sync_playwright() as started:
        browser = started.chromium.launch(executable_path=shutil.which("chromium"), args=["--no-sandbox"])
        light = _asked(browser, url, "light", SONG, tokens=110, compare=True)
        light.locator(".verdict", has_text="times as fast").wait_for()
        _pointing(light).screenshot(path=FOLDER / "page-light.png")
        dark = _asked(browser, url, "dark", STEPS, tokens=600, compare=False)
        dark.locator("#map path").wait_for(state="attached")
        dark.locator(".token").nth(110).wait_for()
        _pointing(dark).screenshot(path=FOLDER / "page-dark.png")
        browser.close()


def _asked(browser: Any, url: str, scheme: str, prompt: str, *, tokens: int, compare: bool) -> Any:
    """The page, with something asked."""
    page = browser.new_page(viewport=SIZE, color_scheme=scheme)
    page.set_default_timeout(LONGEST_MS)
    page.goto(url)
    page.get_by_text("Options").click()
    page.get_by_label("Temperature").fill("0")
    page.get_by_label("Most tokens").fill(str(tokens))
    page.keyboard.press("Escape")
    page.get_by_label("Compare with speculation off").set_checked(compare)
    page.get_by_label("Message").fill(prompt)
    page.get_by_role("button", name="Send").click()
    return page


def _pointing(page: Any) -> Any:
    """At a token that a drafter wrote."""
    page.locator(".token.accepted").nth(12).hover()
    return page


if __name__ == "__main__":
    main()
