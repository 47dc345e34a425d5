"""Formatting keeps every character of arithmetic, formulas, paths and identifiers."""

import random

import pytest

from tests.e2e.browser import on_browser_loop
from tests.e2e.test_web_page import send_prompt
from tests.e2e.test_web_page_answers import chat
from tests.support.scripted_model import Script

pytestmark = [pytest.mark.e2e, on_browser_loop]

RENDER = """async texts => {
    const { FormattedText } = await import("./page/formatted.js");
    return texts.map(text => [[text], [...text]].map(pieces => {
        const view = new FormattedText(true);
        for (const piece of pieces) {
            view.add({ text: piece });
            view.end();
        }
        return [view.element.textContent, view.element.innerHTML];
    }));
}"""
NAMES = ("a", "x_1", "n", "my_var", "_private", "__init__", "__name__", "MAX_SIZE_", "π", "größe")


def arithmetic(rng, depth=2):
    if not depth:
        return rng.choice((str(rng.randrange(100)), "0.5", *NAMES))
    space = rng.choice(("", " "))
    operator = rng.choice(("*", "*", "**", "+", "-", "/", "^", "<", ">", "&", "|", "~", "=", "%"))
    text = f"{arithmetic(rng, rng.randrange(depth))}{space}{operator}{space}{arithmetic(rng, depth - 1)}"
    return f"({text})" if rng.random() < 0.3 else text


def path(rng):
    parts = rng.choices(
        ("src", "*", "**", "*.py", "__pycache__", "__init__.py", ".git", "_a_", "(x86)", "[id]", "#1"), k=3
    )
    return rng.choice(
        ("/" + "/".join(parts), "~/" + "/".join(parts), "C:\\" + "\\".join(parts), "\\\\host\\" + parts[0])
    )


def identifier(rng):
    name = rng.choice(NAMES)
    forms = (name, f"{name}.__dict__", "f(*args, **kwargs)", "*args", "**kwargs", f"{name}[i](x)", f"{name}[0]()")
    return rng.choice((*forms, "char*", "<std::vector>", "List<T>", "&amp;", "&copy;", "a@b.example", "*.txt"))


def formula(rng):
    body = rng.choice(("x^2", r"a_1 * b_2", r"\frac{a_i}{b_i}", r"x^* + y^*", r"\{1, 2\}", r"a \\ b", r"\|v\|"))
    return rng.choice((rf"\( {body} \)", f"${body}$", rf"\[ {body} \]"))


def sample(rng):
    """Return Markdown, and the text that must be shown."""
    source, shown = [], []
    for _ in range(rng.randint(1, 4)):
        words = ["So", *(rng.choice((arithmetic, arithmetic, path, identifier, formula))(rng) for _ in range(4))]
        text = " and ".join(words) + rng.choice(("", "."))
        column = f"{rng.randrange(99)}\n{rng.choice('+-*')} {rng.randrange(99)}\n= {rng.randrange(99)}"
        display = f"\\[\na_1\n- b_2\n+ {arithmetic(rng)}\n\\]"
        markdown, plain = rng.choice(
            [
                (text, text),
                (f"- {text}", text),
                (f"**Note:** {text}", f"Note: {text}"),
                (column, column),
                (display, display),
            ]
        )
        source.append(markdown)
        shown.append(plain)
    return "\n\n".join(source), "".join(shown)


async def test_every_character_is_kept_whether_streamed_or_whole(browser):
    rng = random.Random(0)
    samples = [sample(rng) for _ in range(150)]
    async with chat(browser, Script()) as page:
        results = await page.evaluate(RENDER, [source for source, _ in samples])
    for (source, expected), (whole, streamed) in zip(samples, results, strict=True):
        assert whole[0] == expected.replace("\n", ""), source
        assert streamed == whole, source


async def test_emphasis_still_works_and_tables_and_numbers_lose_nothing(browser):
    expected = {
        "**A**, *b*; (**c**) ***d***.": "<strong>A</strong>, <em>b</em>; (<strong>c</strong>) <em><strong>d</strong>",
        "这是**重点**内容": "<strong>重点</strong>",
        "**2*3*4** is **24**!": "<strong>2*3*4</strong> is <strong>24</strong>!",
        "1. a\n7. b": '<li value="7">b</li>',
        "42.": "<p>42.</p>",
        "| f | g |\n|---|---|\n| |x| | 2 |": "| |x| | 2 |",
        "```\n+ 30\n\\[\nx\n```": "<code>+ 30\n\\[\nx</code>",
    }
    async with chat(browser, Script()) as page:
        results = await page.evaluate(RENDER, list(expected))
    for part, ((_, html), _) in zip(expected.values(), results, strict=True):
        assert part in html


async def test_an_answer_is_shown_and_copied_as_the_model_wrote_it(browser):
    answer = r"**Sum:** 2*3*4 = 24, in __init__.py and \( x^2 \)"
    async with chat(browser, Script(answer), permissions=["clipboard-read", "clipboard-write"]) as page:
        await send_prompt(page, "Repeat")
        assert await page.locator(".formatted").inner_text() == answer.replace("**", "")
        await page.get_by_role("button", name="Copy answer").click()
        await page.get_by_role("button", name="Copied").wait_for()
        assert await page.evaluate("navigator.clipboard.readText()") == answer
