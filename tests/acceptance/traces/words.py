"""The case `words`: from a response's id to the model that wrote one of its words."""

import re
from argparse import Namespace
from functools import partial

from paceline.local.cluster import ClusterSpec
from paceline.telemetry import names
from paceline.telemetry.traced_tokens import read_tokens

from bench.lib import stats
from tests.acceptance.traces.jaeger import Jaeger, StoredTrace
from tests.acceptance.traces.serving import (
    ANSWER_TOKENS,
    MAX_SPANS,
    Chat,
    StreamedToken,
    chat,
    kill_busy_verifier,
    traced_cluster,
)
from tests.acceptance.traces.ui import JaegerUi, jaeger_ui
from tests.e2e.hosting import HostedCluster
from tests.support.waiting import until

PROMPT = "Write a long story about a lighthouse keeper and the harbour town below."
OPTIONS = {"temperature": 0.8, "speculation": {"mode": "fixed", "max_draft_tokens": 3, "drafter": "dspark"}}
QUICK_TOKENS = 600
_WORD = re.compile(" [a-z]{5,}")


def _choose_words(answer: Chat) -> dict[str, StreamedToken]:
    """Choose early and late words of both models, each where it occurs for the last time."""
    later_text = ""
    words: list[StreamedToken] = []
    for token in reversed(answer.tokens):
        if _WORD.fullmatch(token.text) and token.text.strip() not in later_text:
            words.insert(0, token)
        later_text = token.text.lower() + later_text
    proposed = [token for token in words if token.proposer]
    written = [token for token in words if not token.proposer]
    return {
        "early-proposed": proposed[0],
        "early-written": written[0],
        "late-proposed": proposed[-1],
        "late-written": written[-1],
    }


async def _check_word(ui: JaegerUi, answer: Chat, token: StreamedToken, name: str) -> bool:
    word = token.text.strip()
    await ui.open_response(answer.response_id)
    label = await ui.find_last(word)
    await ui.screenshot(name)
    print(f"{word!r}, token {token.index}: Jaeger shows {label!r}")
    if token.proposer:
        expected = f"proposed by {token.proposer}, verified by {token.verifier}"
    else:
        expected = f"written by {token.verifier}"
    return stats.bars({f"{name}: the models are those that were streamed:": label.partition(" ")[2] == expected})


def _verifier_of(trace: StoredTrace, token: StreamedToken) -> str:
    (span,) = (span for span in trace.spans if any(traced.index == token.index for traced in read_tokens(span.tags)))
    return str(span.tags[names.VERIFIER])


async def _check_answer(jaeger: Jaeger, ui: JaegerUi, answer: Chat, name: str, num_verifiers: int) -> bool:
    trace = jaeger.wait_for(names.RESPONSE_ID, answer.response_id, len(answer.tokens))
    await ui.open_response(answer.response_id)
    await ui.screenshot(name)
    print(f"\n{name}: {len(answer.tokens):,} tokens")
    met = stats.at_most(f"{name}, spans", len(trace.spans), MAX_SPANS)
    words = _choose_words(answer)
    for kind, token in words.items():
        met &= await _check_word(ui, answer, token, f"{name}-{kind}")
    verifiers = {_verifier_of(trace, token) for token in words.values()}
    return met & stats.bars(
        {f"these words come from {num_verifiers} of the verifiers:": len(verifiers) == num_verifiers}
    )


async def _check_link(jaeger: Jaeger, ui: JaegerUi, hosted: HostedCluster) -> bool:
    page = ui.page
    await page.goto(hosted.http)
    await page.locator("#map li").first.wait_for()
    await page.get_by_label("Message").fill("What is the capital of France?")
    async with page.expect_response("**/v1/chat/completions") as sent:
        await page.get_by_role("button", name="Send").click()
    request_id = (await sent.value).headers["x-request-id"]
    await until(lambda: jaeger.search(names.REQUEST_ID, request_id).spans, "the chat's trace")
    await ui.screenshot("chat-page")
    async with page.context.expect_page() as opened:
        await page.get_by_role("link", name="View trace").click()
    async with await opened.value as tab:
        await tab.locator(".span-name", has_text=names.GENERATE).click()
        await tab.locator(".AccordianKeyValues--header", has_text="Tags").click()
        details = await tab.locator(".KeyValueTable").inner_text()
    return stats.bars({"the chat page's link opens its response's trace:": request_id in details})


async def check(jaeger: Jaeger, arguments: Namespace) -> bool:
    num_tokens = QUICK_TOKENS if arguments.quick else ANSWER_TOKENS
    settings = ("router.content=text", f"router.telemetry.jaeger_url={jaeger.url}")
    async with jaeger_ui(jaeger, arguments) as ui:
        with traced_cluster(jaeger, ClusterSpec(model="demo", verifiers=2, threads=1), *settings) as hosted:
            await hosted.until_healthy()
            met = await _check_link(jaeger, ui, hosted)
            answer = await chat(hosted, PROMPT, num_tokens, seed=1, **OPTIONS)
            met &= await _check_answer(jaeger, ui, answer, "answer", num_verifiers=1)
            answer = await chat(hosted, PROMPT, num_tokens, partial(kill_busy_verifier, hosted), seed=2, **OPTIONS)
        return met & await _check_answer(jaeger, ui, answer, "failover", num_verifiers=2)
