"""Stop strings apply to the answer, and not to the reasoning."""

import asyncio
import random
from dataclasses import replace

import pytest
from paceline.cli.provenance.replay import replay
from paceline.common.types.chat import ChatOptions, ParsedReasoning, ParsedText
from paceline.common.types.messages import TokenSource, Verdict
from paceline.common.types.params import SamplingParams
from paceline.common.types.requests import Chunk, Committed, Request, SamplingRequest
from paceline.router.chat.turn import ChatTurn
from paceline.router.rounds.sessions.session import SessionSpec
from paceline.text.answer_stops import is_for_answer
from paceline.text.chat_format import ChatFormat
from paceline.text.output_processor import resume
from paceline.text.reasoning import MARKERS
from paceline_client import Client

from tests.acceptance.output_fuzz import codecs
from tests.support.scripted_model import (
    OPENING_TEMPLATE,
    Script,
    frontend,
    scripted_cluster,
    scripted_workers,
    tokenizer_files,
)
from tests.unit.cli.provenance.kit import ended
from tests.unit.router.chat.kit import ASK, SPECULATION, TOKENIZERS, chat
from tests.unit.router.chat.test_anthropic import create

SUM = "<think>\nFirst.\n\nSecond.\n</think>\n\nFour.\n\nFive."
REASONING = "First.\n\nSecond."
BLANK_LINE = ["\n\n"]
FILES = {**TOKENIZERS, "opening": tokenizer_files(OPENING_TEMPLATE)}


@pytest.mark.parametrize("kind", FILES)
async def test_a_blank_line_ends_only_the_answer(kind):
    async with scripted_cluster(Script(SUM), FILES[kind]) as served:
        for speculation in (SPECULATION[0], SPECULATION[-1]):
            result = await chat(served, stop=BLANK_LINE, speculation=speculation)
            assert (result["reasoning"], result["content"], result["finish"]) == (REASONING, "Four.", "stop")
            assert result["reasoning_tokens"] == (await chat(served))["reasoning_tokens"]
        for fields, content in (
            ({"thinking_token_budget": 3}, "Four."),
            ({"reasoning_effort": "none"}, "Four."),
            ({"reasoning_format": "hidden"}, "Four."),
            ({"include_stop_str_in_output": True}, "Four.\n\n"),
        ):
            assert (await chat(served, stop=BLANK_LINE, **fields))["content"] == content
        assert (await chat(served, stop=BLANK_LINE, reasoning_format="raw"))["content"].endswith("\n\nFour.")


async def test_the_newlines_after_a_block_that_the_prompt_closed_are_not_the_answer():
    files = tokenizer_files(OPENING_TEMPLATE.replace(r"<think>\n", "<think></think>"))
    async with scripted_cluster(Script("<think></think>\nFour.\nFive."), files) as served:
        assert (await chat(served, stop=["\n"]))["content"] == "Four."
        assert (await chat(served, guided_regex="\nFour"))["content"] == "\nFour"


async def test_every_chat_api_agrees_and_a_text_completion_stops_anywhere():
    async with scripted_cluster(Script(SUM)) as served:
        message = await create(served, messages=ASK, stop_sequences=BLANK_LINE)
        assert (message["content"][-1]["text"], message["stop_sequence"]) == ("Four.", "\n\n")
        response = (await served.http.post("/v1/responses", json={"input": ASK, "stop": BLANK_LINE})).json()
        assert [item["content"][0]["text"] for item in response["output"]] == [REASONING, "Four."]
        answer = (await served.sdk.chat(ASK, stop=BLANK_LINE)).message
        assert (answer.reasoning, answer.content) == (REASONING, "Four.")
        assert (await served.sdk.generate("<|im_start|>assistant\n", stop=BLANK_LINE)).text == "<think>\nFirst."


@pytest.mark.parametrize(
    "fields",
    [
        {"stop": BLANK_LINE},
        {"messages": [*ASK, {"role": "assistant", "content": "Fo", "prefix": True}], "guided_regex": "Four"},
    ],
)
async def test_an_audited_chat_replays_as_a_plain_completion(tmp_path, fields):
    async with scripted_cluster(Script(SUM), audit={"folder": str(tmp_path)}) as served:
        await served.http.post("/v1/chat/completions", json={"messages": ASK, **fields}, headers={"x-request-id": "r"})
        (response,) = await ended(tmp_path, "r")
        with Client(served.address) as client:
            assert await asyncio.to_thread(replay, client, response) == (
                True,
                f"identical: {len(response.tokens())} tokens",
            )


async def test_older_verifiers_still_serve_a_chat_with_stop_strings():
    async with scripted_workers(Script(SUM), old_verifier=True) as workers, frontend(workers) as served:
        assert (await chat(served, stop=["Five"]))["content"] == "Four.\n\n"


@pytest.mark.parametrize(
    ("stop", "expected"),
    [("\n\n", True), ("</answer>", True), ("User:", True), ("<user>", False), ("</think>", False), ("<s>a", False)],
)
def test_only_markers_of_the_turn_apply_to_the_reasoning(stop, expected):
    assert is_for_answer(stop, MARKERS["think"], special=["<s>"], defaults=["User:", "<user>"]) is expected


async def run(codec, name, prompt_text, text, stop, *, resume_at=0):
    """Process a text as a verifier and a router do. Both start again after ``resume_at`` tokens."""
    request = Request(messages=(("user", "?"),), chat=ChatOptions(), sampling=SamplingRequest(stop=stop))
    turn = ChatTurn(request, ChatFormat(reasoning_parser=name, token_ids=codec.chat_format.token_ids))
    prompt, tokens = tuple(codec.encode(prompt_text)), tuple(codec.encode(text))
    spec = SessionSpec("s", prompt, SamplingParams(stop=stop, max_tokens=len(tokens)), request.speculation)
    spec = replace(spec, sampling=turn.read_prompt(spec, codec, ()))
    deltas = []
    for index, token in enumerate(tokens):
        if index in (0, resume_at):
            committed = tokens[:index]
            output = resume(
                spec.sampling, prompt, committed, context_length=9999, eos=(), detokenizer=codec.detokenizer
            )
            choice = await turn.for_choice(
                replace(spec, committed=committed), lambda tokens: codec.detokenizer(tokens, special=True), ()
            )
        verdict = Verdict((token,), (TokenSource.TARGET_ONLY,), 0, 0, output.push(token), output.finish)
        deltas += choice.parse(Chunk.of([Committed(index, verdict, index, 1)])).deltas
        if output.finish:
            break
    texts = (
        "".join(delta.text for delta in deltas if isinstance(delta, kind)) for kind in (ParsedReasoning, ParsedText)
    )
    return *texts, output.finish.stop_string


@pytest.mark.parametrize("name", MARKERS)
async def test_every_format_stops_in_its_answer_also_after_a_resume(name):
    markers, rng = MARKERS[name], random.Random(0)
    reasoning = REASONING + " And so on." * 4  # longer than the tokens that a plain completion replays
    rest = f"{reasoning}{markers.end}\n\n{markers.next_message}{markers.answer_start}Four.\n\nFive."
    for codec in codecs():
        for prompt, text in (("turn", markers.start + rest), ("turn" + markers.start, rest)):
            found = await run(codec, name, prompt, text, ("\n\n", "a", "|"), resume_at=rng.randrange(40, 70))
            assert found == (reasoning, "Four.", "\n\n")


@pytest.mark.parametrize("name", MARKERS)
async def test_any_output_is_cut_where_its_content_has_the_stop_string(name):
    markers, rng = MARKERS[name], random.Random(0)
    fragments = [markers.start, markers.end, markers.end[:3], *markers.dropped, "\n", "\n\n", " ", "z", "é", "<"]
    for _ in range(40):
        codec, text, stop = rng.choice(codecs()), "".join(rng.choices(fragments, k=9)), rng.choice("z\n<é")
        _, whole, _ = await run(codec, name, "turn", text, ("never",))
        _, content, stopped_by = await run(codec, name, "turn", text, (stop,), resume_at=rng.randrange(9))
        if stop != "<":  # it does not match within the name of a special token
            assert (content, stopped_by) == (whole.partition(stop)[0], stop if stop in whole else None), text
        assert whole.startswith(content)
        assert stopped_by or content == whole
