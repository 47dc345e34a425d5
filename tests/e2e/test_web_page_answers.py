"""How the web page shows a scripted model's answers: formatting, the two views, cut-off notes and untrusted text."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from tests.e2e.browser import PHONE, on_browser_loop
from tests.e2e.test_web_page import open_page, send_prompt, set_option
from tests.support.scripted_model import OPENING_TEMPLATE, TEMPLATE, Script, scripted_cluster, tokenizer_files
from tests.unit.router.router_kit import cluster
from tests.unit.router.router_workers import ScriptedVerifier

pytestmark = [pytest.mark.e2e, on_browser_loop]

CODE = 'def is_palindrome(word):\n    if not word:\n        return True\n\n    return word == word[::-1]  # "*a*" <b>'
ANSWER = f"""\
## Palindromes

Use **slicing**, *not* `reversed(word)` &amp; a loop.

```python
{CODE}
```

3. Reverse it.

4. Compare:
   - by letter

> Case matters.

| Word | Result |
|---|--:|
| level | True |

See [the manual](https://docs.example/a?b=c)."""

HTML = (
    "<script>window.ran = 1</script>",
    '<img src="/loaded" onerror="window.ran = 1">',
    '<svg onload="window.ran = 1"></svg> <iframe src="/loaded"></iframe>',
    '<link rel="stylesheet" href="/loaded"> <meta http-equiv="refresh" content="0;url=/loaded">',
)
ODD_ADDRESSES = (
    "javascript:window.ran=1",
    "JaVa&#x53;cript:window.ran=1",
    "<java\tscript:window.ran=1>",
    "data:text/html,loaded",
    "data:image/png;base64,AAAA",
    "blob:loaded",
    "//other.example/loaded",
    r"/\other.example/loaded",
    "/loaded",
    "https:loaded",
    "https://docs.example@other.example/",
)


@asynccontextmanager
async def chat(
    browser: Any, script: Script, files: Any = None, max_tokens: int = 4096, **device: Any
) -> AsyncIterator[Any]:
    async with scripted_cluster(script, files) as served, open_page(browser, served.router, **device) as page:
        await set_option(page, "Max tokens", str(max_tokens))
        yield page


async def test_an_answer_is_formatted_and_its_code_can_be_copied(browser: Any) -> None:
    async with chat(browser, Script(ANSWER), permissions=["clipboard-read", "clipboard-write"], **PHONE) as page:
        await send_prompt(page, "Write it")
        expected = {
            "h4": ["Palindromes"],
            "strong": ["slicing"],
            "em": ["not"],
            "p > code": ["reversed(word)"],
            "pre": [CODE],
            "li:is([value='3'], [value='4']) > p": ["Reverse it.", "Compare:"],
            "ol ul li": ["by letter"],
            "blockquote": ["Case matters."],
            "td.align-right": ["True"],
            "a[href='https://docs.example/a?b=c'][target=_blank]": ["the manual"],
        }
        answer = page.locator(".formatted")
        assert {css: await answer.locator(css).all_inner_texts() for css in expected} == expected
        assert "&amp; a loop" in await answer.inner_text()
        assert "monospace" in await answer.locator("pre code").evaluate("code => getComputedStyle(code).fontFamily")
        assert await page.locator("#conversation").evaluate("box => box.scrollWidth === box.clientWidth")
        assert not await page.get_by_role("note").count()
        await page.get_by_role("button", name="Copy", exact=True).click()
        await page.get_by_role("button", name="Copied").wait_for()
        assert await page.evaluate("navigator.clipboard.readText()") == CODE


async def test_an_open_fence_is_code_while_it_streams(browser: Any) -> None:
    script = Script(ANSWER, pause_after="word[::-1]")
    async with chat(browser, script) as page:
        await page.get_by_label("Message").fill("Write it")
        await page.get_by_role("button", name="Send").click()
        await page.locator("[aria-busy=true] pre", has_text="if not word:").wait_for()
        script.proceed.set()
        assert await page.locator("[aria-busy=false] pre").inner_text() == CODE


async def test_streaming_gives_the_same_blocks_and_leaves_finished_ones_alone(browser: Any) -> None:
    stream = """async text => {
        const { FormattedText } = await import("./page/formatted.js");
        const [whole, streamed] = [new FormattedText(true), new FormattedText(true)];
        whole.add({ text });
        whole.end();
        let heading;
        for (const character of text) {
            streamed.add({ text: character });
            streamed.end();
            if (heading || !streamed.element.querySelector("ol")) continue;
            heading = streamed.element.querySelector("h4");
            heading.append("!");  // rendering it again would undo this
            whole.element.querySelector("h4").append("!");
        }
        return [whole.element.innerHTML, streamed.element.innerHTML];
    }"""
    async with chat(browser, Script()) as page:
        for newline in ("\n", "\r\n"):
            whole, streamed = await page.evaluate(stream, ANSWER.replace("\n", newline))
            assert "Palindromes!" in streamed
            assert streamed == whole


async def test_the_view_can_be_switched_and_is_remembered(browser: Any) -> None:
    async with chat(browser, Script(f"```\n{CODE}\n```")) as page:
        await send_prompt(page, "Write it")
        formatted, tokens = page.locator(".formatted"), page.locator(".text")
        assert (await formatted.is_visible(), await tokens.is_visible()) == (True, False)
        await page.get_by_label("Token sources").check()
        assert (await formatted.is_visible(), await tokens.is_visible()) == (False, True)
        assert (await tokens.inner_text()).startswith(f"```\n{CODE}\n```")
        await page.reload()
        assert await page.get_by_label("Token sources").is_checked()


async def test_indentation_is_not_underlined(browser: Any) -> None:
    show_round = """async texts => {
        const { TokenText } = await import("./page/text.js");
        const view = new TokenText();
        view.add({ texts, sources: ["accepted", "accepted", "corrected", "corrected"] });
        document.body.append(view.element);
        const isUnderlined = element => getComputedStyle(element).textDecorationLine !== "none";
        const underlined = [...view.element.querySelectorAll("*")].filter(isUnderlined);
        return [view.element.textContent, underlined.map(one => one.textContent)];
    }"""
    texts = [":\n  ", "    ", "\t", " return"]
    async with chat(browser, Script()) as page:
        assert await page.evaluate(show_round, texts) == ["".join(texts), [":", "return"]]


async def test_reasoning_is_folded_away_and_stays_out_of_the_history(browser: Any) -> None:
    script = Script("<think>\nLet me see.\n</think>\n\nYes.")
    async with chat(browser, script) as page:
        (tokens,) = await send_prompt(page, "Is it?")
        assert tokens.startswith("<think>\nLet me see.\n</think>\n\nYes.")
        assert (await page.locator(".formatted").inner_text()).split() == ["Reasoning", "Yes."]
        await page.get_by_text("Reasoning", exact=True).click()
        assert "Let me see." in await page.locator(".formatted").inner_text()
        await send_prompt(page, "Sure?", texts=2)
        assert "assistant\nYes.<|im_end|>" in script.prompts[-1]


@pytest.mark.parametrize(
    ("say", "template", "note"),
    [
        ("An answer that goes on and on.", TEMPLATE, "Cut off"),
        ("<think>\nHm.\n</think>\n\nAn answer that goes on and on.", TEMPLATE, "Cut off"),
        ("<think>\nA thought that goes on and on.", TEMPLATE, "Cut off during reasoning, before the answer"),
        ("<think>\nA thought that goes on and on.", OPENING_TEMPLATE, "Cut off during reasoning, before the answer"),
    ],
    ids=["answer", "after-reasoning", "reasoning", "opened-by-the-template"],
)
async def test_max_tokens_leaves_a_note_in_both_views(browser: Any, say: str, template: str, note: str) -> None:
    async with chat(browser, Script(say), tokenizer_files(template), max_tokens=20) as page:
        await send_prompt(page, "Go on")
        for view in ("Formatted", "Token sources"):
            await page.get_by_label(view).check()
            assert (await page.get_by_role("note").inner_text()).startswith(f"{note}: the limit of 20 tokens")
        await send_prompt(page, "Go on", texts=2)
        assert await page.locator("#notice").text_content() == "", "the chat can continue"


async def test_a_full_context_leaves_a_note(browser: Any) -> None:
    async with cluster([ScriptedVerifier()]) as router, open_page(browser, router) as page:
        (model,) = router.models()
        await send_prompt(page, "a" * (model.context_length - 100))
        note = await page.get_by_role("note").inner_text()
        assert note == f"Cut off: the model's context of {model.context_length:,} tokens is full. Start a new chat."


async def test_model_text_runs_nothing_and_loads_nothing(browser: Any) -> None:
    links = [f"[link]({address}) ![image]({address})" for address in ODD_ADDRESSES]
    web = '![image](https://docs.example/a.png) [link](https://docs.example/ "x\\" onclick=\\"window.ran=1")'
    text = "\n\n".join([*HTML, *links, "<javascript:window.ran=1>", web, f"```{HTML[0]}\n{HTML[1]}\n```"])
    async with chat(browser, Script(f"<think>\n{HTML[1]}\n</think>\n\n{text}")) as page:
        requests: list[str] = []
        page.on("request", lambda request: requests.append(request.url))
        await send_prompt(page, "Go")
        for view, css in (("Token sources", ".text"), ("Formatted", ".formatted")):
            await page.get_by_label(view).check()
            shown = await page.locator(css).inner_text()
            assert [markup for markup in HTML if markup not in shown] == []
        inside = page.locator(".formatted *, .text *")
        tags = set(await inside.evaluate_all("all => all.map(element => element.localName)"))
        assert tags <= {"div", "details", "summary", "p", "span", "a", "figure", "figcaption", "button", "pre", "code"}
        attributes = set(await inside.evaluate_all("all => all.flatMap(element => element.getAttributeNames())"))
        assert attributes <= {"class", "type", "href", "title", "target", "rel"}
        addresses = await page.locator(".formatted a").evaluate_all("all => all.map(link => link.href)")
        assert addresses == ["https://docs.example/a.png", "https://docs.example/"]
        assert await page.evaluate("window.ran") is None
        assert not [url for url in requests if not url.endswith(("/internal/status", "/chat/completions", "/icon.svg"))]
