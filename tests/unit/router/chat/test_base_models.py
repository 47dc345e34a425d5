"""Models without a chat template, the evaluation clients that use them, and the terminal clients' limits."""

import asyncio
import json
import shlex

import pytest
from click.testing import CliRunner
from paceline.cli.main import paceline
from paceline.cli.serving.welcome import measure_speedup, next_steps
from paceline.engine.fake.tokenizer import IM_START
from tokenizers import Tokenizer, processors

from tests.support.scripted_model import CONTEXT_LENGTH, Script, scripted_cluster, tokenizer_files
from tests.unit.router.chat.kit import events, refusal

BASE = tokenizer_files("", ())
BOS = "<|im_start|>"


def with_bos():
    tokenizer = Tokenizer.from_buffer(tokenizer_files("", ("<pad>",), True)["tokenizer.json"])
    tokenizer.post_processor = processors.TemplateProcessing(f"{BOS} $A", special_tokens=[(BOS, IM_START)])
    return BASE | {"tokenizer.json": tokenizer.to_str().encode()}


async def run(*arguments, lines=None):
    return await asyncio.to_thread(CliRunner().invoke, paceline, arguments, input=lines)


@pytest.mark.parametrize(
    ("fields", "text", "offsets"),
    [
        ({}, "a<pad>bcd", [0, 0, 1, 6, 7, 8, 8]),
        ({"return_tokens_as_token_ids": True}, "a<pad>bcd", [0, 0, 1, 6, 7, 8, 8]),
        ({"skip_special_tokens": False}, "a<pad>bc<pad>d", [0, 0, 1, 6, 7, 8, 13]),
        ({"prompt": [IM_START, ord("a")]}, f"{BOS}abc", [0, 12, 13, 13, 14]),
        ({"prompt": "xyéz", "max_tokens": 0, "truncate_prompt_tokens": 4}, "éz", [0, 0, 0, 1]),
        ({"echo": False}, "cd", [0, 1, 1]),
    ],
)
async def test_offsets_are_positions_in_the_returned_text(fields, text, offsets):
    body = {"prompt": "a<pad>b", "echo": True, "logprobs": 1, "max_tokens": 3, "temperature": 0} | fields
    async with scripted_cluster(Script(f"{BOS}a<pad>bc<pad>d"), with_bos()) as served:
        (choice,) = (await served.http.post("/v1/completions", json=body)).json()["choices"]
        chunks = events(await served.http.post("/v1/completions", json=body | {"stream": True}))
    assert (choice["text"], choice["logprobs"]["text_offset"]) == (text, offsets)
    streamed = filter(None, (chunk["choices"][0]["logprobs"] for chunk in chunks))
    assert [offset for part in streamed for offset in part["text_offset"]] == offsets


async def test_a_document_far_beyond_the_context_is_tokenized():
    async with scripted_cluster(Script(), BASE) as served:
        response = await served.http.post("/tokenize", json={"prompt": BOS * 2 * CONTEXT_LENGTH})
    assert response.json().get("count") == 2 * CONTEXT_LENGTH


async def test_every_chat_api_names_the_endpoint_that_works():
    async with scripted_cluster(Script(), BASE) as served:
        for path, fields in {
            "/v1/chat/completions": {},
            "/v1/responses": {},
            "/v1/messages": {"max_tokens": 1},
        }.items():
            message = (await refusal(served, path, **fields))["message"]
            assert "/v1/completions" in message
            assert "--chat-template" in message
        assert (await served.http.get("/v1/models")).json()["data"][0]["paceline"]["base_model"]


async def test_generate_continues_the_text_and_chat_points_to_it():
    async with scripted_cluster(Script("Hello, sea."), BASE) as served:
        address = ("--address", served.address)
        continued = await run("generate", *address, "Hello")
        assert (continued.exit_code, continued.stdout) == (0, ", sea.\n")
        for refused in (await run("generate", *address, "--chat", "Hi"), await run("chat", *address, lines="Hi\n")):
            assert refused.exit_code == 2
            assert "--raw" in refused.stderr


async def test_the_start_up_examples_work():
    async with scripted_cluster(Script("The sky is blue because it is."), BASE) as served:
        _, _, generate, curl, _ = next_steps("http://router", served.address, "scripted", keys=False, chats=False)
        assert (await run(*shlex.split(generate)[2:])).stdout == " it is.\n"
        words = shlex.split(curl)
        assert (await served.http.post(words[3], json=json.loads(words[-1]))).json()["choices"][0]["text"] == " it is."
        assert "on sample prompts" in await measure_speedup(served.address, ["The"], chats=False)


async def test_chat_drops_the_oldest_turns_that_do_not_fit():
    script = Script("A")
    lines = [letter * (CONTEXT_LENGTH // 3) for letter in "xyz"]
    too_long = "w" * CONTEXT_LENGTH
    async with scripted_cluster(script) as served:
        typed = "\n".join([*lines, too_long, "More."])
        result = await run("chat", "--address", served.address, "--system", "Be brief.", lines=typed)
    assert result.stdout == "A\n" * 4
    assert result.stderr.count("the oldest 2 messages no longer fit") == 1
    assert "Send a shorter message" in result.stderr
    assert [line in script.prompts[-1] for line in ("Be brief.", *lines)] == [True, False, True, True]
