"""The advisor's HTML report in a real browser, opened as a file."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from paceline.evaluation.advisor.advice import Advice
from paceline.evaluation.advisor.report.html import render_html

from tests.e2e.browser import PHONE, blank_page, on_browser_loop
from tests.unit.evaluation.advisor.sample_advice import HOSTILE_SHOWN, SAMPLES, SOURCE

pytestmark = [pytest.mark.e2e, on_browser_loop]

DESKTOP = {"viewport": {"width": 1200, "height": 900}, "color_scheme": "dark"}
MEASURE_PLOTS = """plots => plots.map(plot => {
    const box = element => element.getBoundingClientRect();
    const within = (a, b) => a.left >= b.left && a.right <= b.right && a.top >= b.top && a.bottom <= b.bottom;
    const all = selector => [...plot.querySelectorAll(selector)];
    const frame = box(plot.querySelector(".frame")), labels = all(":scope > text");
    const overlap = (a, b) => a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom;
    return {
        marks: all(".mark path").filter(mark => box(mark).width > 4).length,
        outside: [
            ...all(".mark path, .range").filter(mark => !within(box(mark), frame)),
            ...labels.filter(label => !within(box(label), box(plot.parentElement))),
        ].map(element => element.outerHTML),
        overlapping: labels.filter(a => labels.some(b => a !== b && overlap(box(a), box(b)))).map(a => a.textContent),
    };
})"""


@asynccontextmanager
async def open_page(browser: Any, **device: Any) -> AsyncIterator[Any]:
    """Open a blank page. Errors and any request but a navigation to a file fail the test."""
    errors: list[str] = []

    def is_allowed(request: Any) -> bool:
        return request.is_navigation_request() and request.url.startswith("file:")

    async with blank_page(browser, errors, is_allowed, **device) as page:
        yield page
    assert not errors


def saved(advice: Advice, path: Path) -> str:
    path.write_text(render_html(advice), encoding="utf-8")
    return path.as_uri()


def expected_marks(advice: Advice) -> list[int]:
    loads = [entry.loads[0] for entry in advice.candidates]
    by_k = sum(len(load.gain_by_k) for load in loads)
    return [len(loads) * len(advice.plain), len(loads) * len(advice.kinds), by_k] if loads else []


@pytest.mark.parametrize("device", [PHONE, DESKTOP], ids=["phone", "desktop"])
async def test_plots_are_drawn_within_their_frames_and_the_page_fits(
    browser: Any, device: dict[str, Any], tmp_path: Path
) -> None:
    async with open_page(browser, **device) as page:
        for name, advice in SAMPLES.items():
            await page.goto(saved(advice, tmp_path / f"{name}.html"))
            measured = await page.locator("svg[role=img][aria-label]").evaluate_all(MEASURE_PLOTS)
            assert measured == [{"marks": n, "outside": [], "overlapping": []} for n in expected_marks(advice)], name
            assert await page.evaluate("document.documentElement.scrollWidth") <= device["viewport"]["width"], name


async def test_hostile_text_is_shown_as_text(browser: Any, tmp_path: Path) -> None:
    async with open_page(browser) as page:
        await page.goto(saved(SAMPLES["hostile"], tmp_path / "report.html"))
        assert await page.locator("script, img").count() == 0
        assert await page.get_by_role("link").all_text_contents() == [SOURCE]
        assert HOSTILE_SHOWN in await page.title()
        for selector in ("h1", "#recommendation p", "code", "dd", ".legend", ".kind", ".mark title", "th", "li"):
            assert HOSTILE_SHOWN in "".join(await page.locator(selector).all_text_contents()), selector
