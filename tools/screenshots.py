"""Takes the manual's screenshot of the web page: ``python -m tools.screenshots http://127.0.0.1:8000``.

Use a cluster with SmolLM3-3B on an idle machine, because the screenshot shows its speed.
"""

import argparse
import shutil
from pathlib import Path

from playwright.sync_api import Page, sync_playwright

FOLDER = Path(__file__).parents[1] / "docs" / "pictures"
TIMEOUT_MS = 600_000
QUESTION = "Why is the sky blue? Answer in two sentences."


def main() -> None:
    """Capture one answer, with and without speculation."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("url", help="the cluster's HTTP ingress")
    url = parser.parse_args().url
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=["--no-sandbox"])
        page = browser.new_page(viewport={"width": 1280, "height": 800}, color_scheme="light")
        page.set_default_timeout(TIMEOUT_MS)
        page.goto(url)
        _compare(page)
        page.screenshot(path=FOLDER / "page-light.png")
        browser.close()


def _compare(page: Page) -> None:
    page.get_by_label("Compare with speculation off").check()
    page.get_by_label("Token sources").check()
    page.get_by_label("Message").fill(QUESTION)
    page.get_by_role("button", name="Send").click()
    outcome = page.locator(".outcome", has_text="times as fast")
    outcome.wait_for()
    outcome.scroll_into_view_if_needed()


if __name__ == "__main__":
    main()
