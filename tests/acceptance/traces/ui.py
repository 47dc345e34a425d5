"""Jaeger's page, used as a person would use it. The selectors are those of Jaeger 1.31."""

from argparse import Namespace
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

from paceline.telemetry import names
from playwright.async_api import Locator, Page

from bench.lib.machine import ROOT
from bench.lib.ports import LOOPBACK
from tests.acceptance.traces.jaeger import SERVICE, Jaeger
from tests.e2e.browser import chromium
from tests.support.waiting import PATIENCE_S

WIDTH, HEIGHT = 1680, 768
# Icons would be empty boxes without their font, and times over a minute would wrap into the first row.
_SCREENSHOT_STYLE = ".anticon { visibility: hidden } .Ticks--tickLabel { white-space: nowrap }"
# The screenshots in the guide, and how many of their upper pixels it shows.
GUIDE_PICTURES = {"answer-early-proposed": ("trace.png", HEIGHT), "silent-verifier": ("trace-failover.png", 520)}


@dataclass(frozen=True, slots=True)
class Row:
    name: str
    share: float  # of the timeline's width
    has_error: bool


class JaegerUi:
    def __init__(self, page: Page, url: str, arguments: Namespace) -> None:
        self.page = page
        self._url = url
        self._arguments = arguments

    async def open_response(self, response_id: str) -> None:
        """Search for a response, and open the only result."""
        page = self.page
        await page.goto(f"{self._url}/search")
        await page.locator(".Select-control").first.click()
        await page.locator(".Select-menu").get_by_text(SERVICE).click()
        await page.get_by_placeholder("error=true").fill(f"{names.RESPONSE_ID}={response_id}")
        await page.get_by_role("button", name="Find Traces").click()
        await page.locator(".ResultItemTitle--title").click()
        await page.locator(".span-row").first.wait_for()

    async def visible_rows(self) -> list[Row]:
        """Return the spans that show without scrolling."""
        rows = []
        for row in await self.page.locator(".span-row").all():
            bar = await row.locator(".SpanBar--bar").bounding_box()
            timeline = await row.locator(".SpanBar--wrapper").bounding_box()
            if bar and timeline and bar["y"] + bar["height"] <= HEIGHT:
                name = await row.locator(".endpoint-name").inner_text()
                has_error = await row.locator(".SpanBarRow--errorIcon").is_visible()
                rows.append(Row(name, bar["width"] / timeline["width"], has_error))
        return rows

    async def find_last(self, word: str) -> str:
        """Return the label beside a word's last occurrence in the spans that Find highlights, or "" without one."""
        page = self.page
        await page.get_by_placeholder("Find...").fill(word)
        matches = page.locator(".span-row.is-matching-filter .span-name", has_text=names.DECODE)
        await matches.first.wait_for()
        for match in reversed(await matches.all()):
            await match.click()
            await page.locator(".AccordianKeyValues--header", has_text="Tags").click()
            words = page.locator(".KeyValueTable--row", has=page.get_by_text(names.WORDS, exact=True))
            await words.wait_for()
            text = words.locator(".json-markup-string", has_text=word).last
            if await text.count():
                await _scroll_to_middle(text)
                label = await text.locator("xpath=preceding-sibling::span[1]").inner_text()
                return label.strip('":')
            await match.click()  # closes it; Find also matches the other tags
        return ""

    async def screenshot(self, name: str) -> None:
        await self.page.mouse.move(0, 0)  # away from anything with a tooltip
        if self._arguments.screenshots:
            await self.page.screenshot(path=self._arguments.screenshots / f"{name}.png")
        if self._arguments.report and name in GUIDE_PICTURES:
            file, height = GUIDE_PICTURES[name]
            area = {"x": 0, "y": 0, "width": WIDTH, "height": height}
            await self.page.screenshot(path=ROOT / "docs/pictures" / file, clip=area, style=_SCREENSHOT_STYLE)


async def _scroll_to_middle(element: Locator) -> None:
    await element.evaluate("element => element.scrollIntoView({block: 'center'})")


@asynccontextmanager
async def jaeger_ui(jaeger: Jaeger, arguments: Namespace) -> AsyncIterator[JaegerUi]:
    async with chromium() as browser:
        context = await browser.new_context(viewport={"width": WIDTH, "height": HEIGHT})
        context.set_default_timeout(1e3 * PATIENCE_S)
        # Jaeger's page asks for an icon font on the internet.
        await context.route(lambda url: not url.startswith(f"http://{LOOPBACK}:"), lambda route: route.abort())
        yield JaegerUi(await context.new_page(), jaeger.url, arguments)
