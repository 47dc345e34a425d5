"""vLLM's prompt, output and cache fields, through every API, on real workers with a scripted model."""

import pytest
from paceline.common.config.router import AuditConfig
from paceline.engine.fake.tokenizer import IM_END, IM_START
from paceline.text.codec import TextCodec
from paceline_client import AsyncClient, InvalidRequestError, Speculation
from tokenizers import Tokenizer, processors

from tests.support.scripted_model import (
    CONTEXT_LENGTH,
    MARKERS,
    TEMPLATE,
    Script,
    frontend,
    scripted_cluster,
    scripted_workers,
    tokenizer_files,
)
from tests.support.waiting import PATIENCE_S
from tests.unit.cli.provenance.kit import run
from tests.unit.router.chat.kit import ASK, CALL, THOUGHT, chat, events, tool

FILES = tokenizer_files(
    TEMPLATE, (*MARKERS, "<sep>", "<fim_prefix>", "<fim_suffix>", "<fim_middle>", "<file_sep>"), True
)
TURN = "<|im_start|>assistant\n"
SHOW, INCLUDE = {"skip_special_tokens": False}, {"include_stop_str_in_output": True}
OUTPUTS = [
    ({"stop": ["<sep>"]}, "ab"),
    ({"stop": ["b<sep>c"]}, "a"),
    ({"stop": ["<sep>x", "sep"]}, "abcd"),
    ({"stop": ["bc"]}, "a"),
    ({"stop": ["<sep>c"], **INCLUDE}, "abc"),
    ({"stop": ["<sep>"], **INCLUDE, **SHOW}, "ab<sep>"),
    ({"stop_token_ids": [ord("d")], **INCLUDE}, "abcd"),
    (SHOW, "ab<sep>cd"),
    (SHOW | INCLUDE, "ab<sep>cd<|im_end|>"),
]


async def post(served, path, **body):
    response = await served.http.post(path, json=body)
    assert response.status_code == 200, response.text
    return response.json()


async def test_every_api_gives_the_same_text():
    async with scripted_cluster(Script("ab<sep>cd"), FILES) as served:
        for fields, text in OUTPUTS:
            whole = await post(served, "/v1/completions", prompt=TURN, n=2, echo=True, logprobs=0, **fields)
            assert [choice["text"] for choice in whole["choices"]] == [TURN + text] * 2, fields
            chunks = events(await served.http.post("/v1/completions", json={"prompt": TURN, "stream": True, **fields}))
            assert "".join(chunk["choices"][0]["text"] for chunk in chunks) == text, fields
            assert (await served.sdk.generate(TURN, **fields)).text == text, fields
            assert (await served.sdk.chat(ASK, **fields)).message.content == text, fields
            assert (await chat(served, **fields))["content"] == text, fields
            response = await post(served, "/v1/responses", input="x", **fields)
            assert response["output"][0]["content"][0]["text"] == text, fields
        message = await post(served, "/v1/messages", messages=ASK, max_tokens=9, stop_sequences=["<sep>"])
        assert (message["content"][0]["text"], message["stop_sequence"]) == ("ab", "<sep>")
        ignoring_eos = await served.sdk.generate(TURN, stop=["<|im_end|>"], ignore_eos=True, max_tokens=9)
        assert (ignoring_eos.text, ignoring_eos.finish.stop_string) == ("abcd", "<|im_end|>")


async def test_markers_are_still_parsed_and_can_be_stop_strings():
    async with scripted_cluster(Script(f"{THOUGHT}O<sep>k{CALL}"), FILES) as served:
        for fields, content, num_calls in [
            (SHOW, "O<sep>k", 1),
            ({"stop": ["</think>"]}, "", 0),
            ({"stop": ["</think>\n\nO"]}, "", 0),
            ({"stop": ["</think>x", "<tool_call>"], **SHOW}, "O<sep>k", 0),
            ({"stop": ["</tool_call>"], **INCLUDE}, "Ok", 1),
        ]:
            got = await chat(served, tools=[tool()], **fields)
            assert (got["reasoning"].strip(), got["content"], len(got["calls"])) == ("Look it up.", content, num_calls)


async def test_special_tokens_are_added_as_requested():
    tokenizer = Tokenizer.from_buffer(FILES["tokenizer.json"])
    tokenizer.post_processor = processors.TemplateProcessing(single="B $A", special_tokens=[("B", IM_END)])
    async with scripted_cluster(Script(), FILES | {"tokenizer.json": tokenizer.to_str().encode()}) as served:
        for given, path, default in (
            ({"prompt": TURN}, "completions", True),
            ({"messages": ASK}, "chat/completions", False),
        ):
            for add in (None, True, False):
                fields = given | {"add_special_tokens": add}
                tokens = (await post(served, "/tokenize", **fields))["tokens"]
                assert tokens[0] == (IM_END if (default if add is None else add) else IM_START)
                assert list((await served.sdk.generate(**fields)).started.prompt_token_ids) == tokens
                assert (await post(served, f"/v1/{path}", **fields))["usage"]["prompt_tokens"] == len(tokens)
        echoed = await post(served, "/v1/completions", prompt=["abcd", "e"], echo=True, truncate_prompt_tokens=3)
        assert [choice["text"] for choice in echoed["choices"]] == ["cd", "e"]


async def test_only_the_kept_tokens_are_echoed_scored_and_billed():
    async with scripted_cluster(Script(), FILES) as served:
        long = "a" * CONTEXT_LENGTH + "bc"
        options = {"truncate_prompt_tokens": 3, "echo": True, "logprobs": 0, "max_tokens": 0}
        body = await post(served, "/v1/completions", prompt=[long, list(b"xyabc")], n=2, **options)
        assert [(choice["text"], choice["logprobs"]["tokens"]) for choice in body["choices"]] == [("abc", [*"abc"])] * 4
        assert body["usage"]["prompt_tokens"] == 6
        kept = await served.sdk.generate(list(long.encode()), truncate_prompt_tokens=2, truncation_side="right")
        assert bytes(kept.started.prompt_token_ids) == b"aa"
        assert (await served.sdk.chat(ASK, truncate_prompt_tokens=11)).generation.usage.prompt_tokens == 11


async def test_a_salt_separates_the_prefix_cache_in_every_api():
    ask = [{"role": "user", "content": "tide " * 20}]
    async with scripted_cluster(Script(), FILES) as served:
        for salt, path, body in (
            ("a", "/v1/chat/completions", {"messages": ask}),
            ("b", "/v1/responses", {"input": ask}),
            ("c", "/v1/messages", {"messages": ask, "max_tokens": 1}),
        ):
            await post(served, path, cache_salt=salt, **body)
        hits = [
            (await served.sdk.generate(messages=ask, cache_salt=salt)).usage.cached_tokens > 0
            for salt in (None, *"dabc")
        ]
        assert hits == [False, False, True, True, True]


async def test_an_infill_is_resumed_and_replayed_with_its_options(tmp_path):
    prompt = "<fim_prefix>def<fim_suffix>end<fim_middle>"
    script = Script(prompt + "ab<sep>cd<file_sep>unrelated", pause_after="ab")
    options = {"cache_salt": "a secret", "request_id": "mine", "speculation": Speculation(mode="off"), **SHOW}
    audit = {"audit": AuditConfig(folder=str(tmp_path), on_write_error="block"), "content": "text"}
    async with (
        scripted_workers(script, FILES) as workers,
        frontend(workers | audit) as first,
        frontend(workers | audit) as second,
        AsyncClient([first.address, second.address], timeout=PATIENCE_S) as client,
        client.stream("def", suffix="end", **options) as stream,
    ):
        async for _ in stream:
            await first.router.close()
            script.proceed.set()
        result = await stream.result()
        assert (result.text, result.resumes) == ("ab<sep>cd", 1)
        assert list(result.started.prompt_token_ids) == TextCodec(FILES).encode(prompt)
        assert (await run(f"replay mine --folder {tmp_path} --address {second.address}")).stdout.startswith("identical")
        assert (await post(second, "/v1/completions", prompt="def", suffix="end"))["choices"][0]["text"] == "abcd"


async def test_bad_values_are_refused_by_name():
    async with scripted_cluster(Script()) as served:
        for fields, message in [
            ({"suffix": "x"}, "no known fill-in-the-middle tokens"),
            ({"suffix": "x", "prompt": [1]}, "a text prompt"),
            ({"suffix": "x", "truncate_prompt_tokens": 5}, "combined with truncate_prompt_tokens"),
            ({"truncate_prompt_tokens": 0}, "positive"),
            ({"truncate_prompt_tokens": -2}, "positive"),
            ({"truncate_prompt_tokens": CONTEXT_LENGTH + 1}, "context length"),
            ({"truncation_side": "up"}, "left"),
            ({"cache_salt": ""}, "1 to 1024"),
            ({"cache_salt": "s" * 1025}, "1 to 1024"),
            ({"skip_special_tokens": "no"}, "expected"),
        ]:
            body, field = {"prompt": "x"} | fields, next(iter(fields))
            response = await served.http.post("/v1/completions", json=body | {"stream": True})
            assert (response.status_code, response.json()["error"]["param"]) == (400, field)
            with pytest.raises(InvalidRequestError, match=f"{field}.*{message}"):
                await served.sdk.generate(**body)
