"""Other servers' fields: those that cannot change the answer are accepted, and exact equivalents are translated."""

import re
from pathlib import Path

import pytest
from paceline.common.types.errors import InvalidRequest
from paceline.router.http.endpoints import ANTHROPIC, CHAT_COMPLETIONS, COMPLETIONS
from paceline.router.http.foreign_fields import FOREIGN_FIELDS

from tests.support.scripted_model import Script, scripted_cluster
from tests.unit.router.chat.kit import ASK, RESPONSES, refusal, warnings_of

SCHEMA = {"type": "object", "required": ["a"]}
# What llama.cpp's page sends by default, apart from its list of samplers.
LLAMA_CPP = {
    "cache_prompt": True, "dynatemp_range": 0, "dynatemp_exponent": 1, "typical_p": 1.0, "xtc_probability": 0.0,
    "xtc_threshold": 0.1, "repeat_last_n": 64, "dry_multiplier": 0, "dry_base": 1.75, "timings_per_token": False,
}  # fmt: skip


def parse(fields, endpoint=CHAT_COMPLETIONS, policy="auto"):
    bodies = {COMPLETIONS: {"prompt": "x"}, RESPONSES: {"input": "x"}, ANTHROPIC: {"messages": ASK, "max_tokens": 9}}
    return endpoint.parse(bodies.get(endpoint, {"messages": ASK}) | fields, policy)


@pytest.mark.parametrize(
    ("theirs", "ours"),
    [
        ({"num_ctx": 4096, "keep_alive": "5m", "cache_prompt": True, "format": ""}, {}),
        (LLAMA_CPP, {}),
        ({"mirostat": None, "stream_options": {"include_usage": True}}, {}),
        ({"max_tokens": -1}, {}),
        ({"max_completion_tokens": -1, "max_tokens": 5}, {"max_tokens": 5}),
        ({"num_predict": -2}, {}),
        ({"repeat_penalty": 1.1, "repeat_last_n": -1}, {"repetition_penalty": 1.1}),
        (
            {"repeat_penalty": 1.1, "repeat_last_n": 0},
            {"repetition_penalty": 1, "presence_penalty": 0, "frequency_penalty": 0},
        ),
        ({"n_predict": 5, "max_tokens": 5, "random_seed": 7}, {"max_tokens": 5, "seed": 7}),
        ({"options": {"temperature": 0.5, "num_predict": 5, "num_gpu": 1}}, {"temperature": 0.5, "max_tokens": 5}),
        ({"think": False}, {"reasoning_effort": "none"}),
        ({"think": "low", "reasoning_format": "none"}, {"reasoning_effort": "low", "reasoning_format": "raw"}),
        ({"format": "json"}, {"response_format": {"type": "json_object"}}),
        ({"format": SCHEMA}, {"guided_json": SCHEMA}),
        ({"response_format": {"type": "json_object", "schema": SCHEMA}}, {"guided_json": SCHEMA}),
    ],
)
def test_a_request_means_what_it_does_on_the_other_server(theirs, ours):
    parsed, expected = parse(theirs), parse(ours)
    assert (parsed.sampling, parsed.chat, parsed.include_usage) == (expected.sampling, expected.chat, False)
    assert not parsed.warnings


def test_an_unknown_field_that_is_null_only_gets_a_warning():
    assert parse({"novelty": None}).warnings.params("unknown_field") == ["novelty"]


def test_a_text_completion_can_have_no_limit():
    limits = [parse(one, COMPLETIONS).sampling.max_tokens for one in ({}, {"max_tokens": -1}, {"n_predict": 3})]
    assert limits == [16, None, 3]


@pytest.mark.parametrize(
    ("fields", "name"),
    [
        ({"mirostat": 2}, "mirostat"),
        ({"typical_p": True}, "typical_p"),
        ({"repeat_penalty": 1.1, "repeat_last_n": 64}, "repeat_last_n"),
        ({"options": {"novelty": 1}}, "options.novelty"),
        ({"grammar": "root ::= x"}, "grammar"),
    ],
)
def test_a_refusal_names_the_setting_that_would_ignore_the_field(fields, name):
    with pytest.raises(InvalidRequest, match=r"router\.unknown_fields") as caught:
        parse(fields)
    assert caught.value.field == name
    assert parse(fields, policy="warn").warnings.params("unknown_field") == [name.removeprefix("options.")]


@pytest.mark.parametrize(
    ("endpoint", "fields", "param"),
    [
        (CHAT_COMPLETIONS, {"store": True}, "store"),
        (COMPLETIONS, {"priority": 3}, "priority"),
        (RESPONSES, {"text": {"verbosity": "low"}}, "text.verbosity"),
        (RESPONSES, {"truncation": "auto"}, "truncation"),
        (ANTHROPIC, {"context_management": {"edits": [{"type": "clear_tool_uses_20250919"}]}}, "context_management"),
    ],
)
def test_what_a_client_merely_allows_gets_a_warning(endpoint, fields, param):
    assert parse(fields, endpoint).warnings.params("ignored_option") == [param]


async def test_errors_and_warnings_name_the_clients_field():
    async with scripted_cluster(Script("Hi.")) as served:
        for fields, param in (
            ({"repeat_penalty": "high"}, "repeat_penalty"),
            ({"options": {"repeat_penalty": -1}}, "options.repeat_penalty"),
            ({"max_tokens": 3, "num_predict": 4}, "num_predict"),
        ):
            assert (await refusal(served, **fields))["param"] == param
        response = await served.http.post("/v1/chat/completions", json={"messages": ASK, "num_predict": 10**6})
    assert warnings_of(response.json()) == [("clamped", "num_predict")]


def test_the_reference_lists_every_field():
    page = (Path(__file__).parents[4] / "docs" / "api.md").read_text(encoding="utf-8")
    section = page.partition("## Other servers' fields")[2].partition("\n## ")[0]
    assert set(re.findall(r"`(\w+)`", section)) >= FOREIGN_FIELDS
