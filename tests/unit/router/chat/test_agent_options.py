"""The options that agents send unasked, and fields that are newer than this server."""

import json

import httpx
import pytest
from paceline.common.types.errors import InvalidRequest
from paceline.router.http.app import http_app
from paceline.router.http.endpoints import ANTHROPIC, CHAT_COMPLETIONS, COMPLETIONS
from paceline.router.http.requests import parse_chat
from paceline.router.metrics import RouterMetrics
from paceline.router.request_warnings import MAX_WARNINGS_PER_CODE
from paceline.router.tenants.auth import OPEN
from paceline.telemetry.registry import MetricRegistry

from tests.support.scripted_model import Script, scripted_cluster, tokenizer_files
from tests.unit.router.chat.kit import ASK, RESPONSES, THOUGHT, chat, events, warnings_of
from tests.unit.router.scripted_router import ScriptedRouter

BODIES = {
    COMPLETIONS: {"prompt": "<|im_start|>assistant\n"},
    CHAT_COMPLETIONS: {"messages": ASK},
    RESPONSES: {"input": ASK},
    ANTHROPIC: {"messages": ASK, "max_tokens": 9},
}
PATHS = {
    COMPLETIONS: "/v1/completions",
    CHAT_COMPLETIONS: "/v1/chat/completions",
    RESPONSES: "/v1/responses",
    ANTHROPIC: "/v1/messages",
}
PLAIN_TEMPLATE = (
    "{% for m in messages %}{{ '<|im_start|>' ~ m.role ~ '\\n' ~ m.content ~ '<|im_end|>\\n' }}{% endfor %}"
    "{{ '<|im_start|>assistant\\n' }}"
)


async def warnings(served, endpoint, **fields):
    """Return a response's warnings, after checking that its stream has the same."""
    body = BODIES[endpoint] | fields
    whole = await served.http.post(PATHS[endpoint], json=body)
    assert whole.status_code == 200, whole.text
    first, *_, last = events(await served.http.post(PATHS[endpoint], json=body | {"stream": True}))
    assert warnings_of(first.get("message") or last.get("response") or last) == warnings_of(whole.json())
    return warnings_of(whole.json())


@pytest.mark.parametrize(
    ("endpoint", "field"),
    [
        (COMPLETIONS, "max_tokens"),
        (CHAT_COMPLETIONS, "max_tokens"),
        (RESPONSES, "max_output_tokens"),
        (ANTHROPIC, "max_tokens"),
    ],
)
async def test_a_large_max_tokens_is_clamped_with_a_warning(endpoint, field):
    async with scripted_cluster(Script("It is noon."), max_tokens_limit=4) as served:
        for large in (32_000, 2**31, 2**64):
            assert await warnings(served, endpoint, **{field: large}) == [("clamped", field)]
        assert await warnings(served, endpoint, **{field: 4}) == []
        assert (await chat(served, max_tokens=32_000))["content"] == "It i"


@pytest.mark.parametrize(
    ("endpoint", "fields", "param"),
    [
        (CHAT_COMPLETIONS, {"reasoning": {"effort": "medium"}}, "reasoning_effort"),
        (CHAT_COMPLETIONS, {"thinking_token_budget": 9}, "thinking_token_budget"),
        (RESPONSES, {"reasoning": {"effort": "medium"}}, "reasoning.effort"),
        (ANTHROPIC, {"output_config": {"effort": "medium"}}, "output_config.effort"),
        (ANTHROPIC, {"thinking": {"type": "enabled", "budget_tokens": 1024}}, "thinking.budget_tokens"),
    ],
)
async def test_a_model_that_does_not_reason_accepts_any_effort(endpoint, fields, param):
    async with scripted_cluster(Script("Hi."), tokenizer_files(PLAIN_TEMPLATE, ())) as served:
        assert await warnings(served, endpoint, **fields) == [("ignored_option", param)]


async def test_an_effort_in_another_providers_form_takes_effect():
    async with scripted_cluster(Script(THOUGHT + "Noon.")) as served:
        assert await warnings(served, CHAT_COMPLETIONS, reasoning={"effort": "medium"}) == []
        assert (await chat(served, reasoning={"effort": "medium"}))["reasoning"] == "Look it up."
        assert (await chat(served, reasoning={"effort": "none"}))["reasoning"] == ""


@pytest.mark.parametrize(
    ("fields", "same_as"),
    [
        ({"reasoning": {"effort": "low", "summary": "auto"}}, {"reasoning_effort": "low"}),
        ({"reasoning": {"effort": "low"}, "reasoning_effort": "low"}, {"reasoning_effort": "low"}),
        ({"reasoning": {"max_tokens": 9, "exclude": True}}, {"thinking_token_budget": 9, "include_reasoning": False}),
        ({"reasoning": {"budget_tokens": 9}}, {"thinking_token_budget": 9}),
        ({"reasoning": False}, {"reasoning_effort": "none"}),
        ({"reasoning": {"enabled": False, "effort": "high"}}, {"reasoning_effort": "none"}),
        ({"thinking": {"type": "disabled"}}, {"reasoning_effort": "none"}),
        ({"thinking": {"type": "enabled", "budget_tokens": 9}}, {"thinking_token_budget": 9}),
        ({"enable_thinking": False}, {"reasoning_effort": "none"}),
        ({"thinking_budget": -1}, {}),
    ],
)
def test_other_providers_names_for_the_reasoning_options(fields, same_as):
    assert parse_chat({"messages": ASK, **fields}).chat == parse_chat({"messages": ASK, **same_as}).chat


def test_switching_reasoning_on_reaches_the_template():
    assert json.loads(parse_chat({"messages": ASK, "enable_thinking": True}).template_kwargs)["enable_thinking"] is True


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"reasoning": {"effort": "low"}, "reasoning_effort": "high"}, "reasoning.effort"),
        ({"reasoning": {"effort": "huge"}}, "reasoning.effort"),
        ({"reasoning": "low"}, "reasoning"),
        ({"enable_thinking": True, "thinking": {"type": "disabled"}}, "thinking.type"),
    ],
)
def test_invalid_or_contradictory_reasoning_options_are_refused(fields, field):
    with pytest.raises(InvalidRequest) as caught:
        parse_chat({"messages": ASK, **fields})
    assert caught.value.field == field


async def test_safeguards_are_accepted_without_a_verdict_even_if_unknown_fields_are_refused():
    body = BODIES[ANTHROPIC] | {"safeguards": [{"type": "dangerous_tool_use"}]}
    async with scripted_cluster(Script("Hi."), unknown_fields="refuse") as served:
        message = (await served.http.post("/v1/messages", json=body)).json()
        refused = (await served.http.post("/v1/messages", json=body | {"novelty": 1})).json()
    assert warnings_of(message) == [("ignored_option", "safeguards")]
    assert not [key for key in message if "safe" in key]
    assert refused["error"]["message"].startswith("novelty: Extra inputs are not permitted; ")


NEW_FIELDS = [
    (RESPONSES, {"agent_hints": {"a": 1}}, "agent_hints"),
    (RESPONSES, {"prompt_cache_ttl": "1h"}, "prompt_cache_ttl"),
    (RESPONSES, {"max_tokens": None}, "max_tokens"),
    (RESPONSES, {"reasoning": {"effort": "low", "pace": 1}}, "reasoning.pace"),
    (RESPONSES, {"text": {"format": {"type": "text", "dialect": 1}}}, "text.format.dialect"),
    (RESPONSES, {"stream_options": {"reasoning_delivery": "a"}}, "stream_options.reasoning_delivery"),
    (RESPONSES, {"tools": [{"type": "function", "name": "f", "annotations": {}}]}, "tools.0.annotations"),
    (ANTHROPIC, {"workspace_id": "w"}, "workspace_id"),
    (ANTHROPIC, {"user": "u"}, "user"),
    (ANTHROPIC, {"thinking": {"type": "adaptive", "pace": 1}}, "thinking.pace"),
    (ANTHROPIC, {"output_config": {"format": {"type": "json_schema", "schema": {}, "x": 1}}}, "output_config.format.x"),
    (ANTHROPIC, {"tools": [{"name": "f", "annotations": {}}]}, "tools.0.annotations"),
]


@pytest.mark.parametrize(("endpoint", "fields", "param"), NEW_FIELDS)
def test_a_new_field_of_an_agents_api_is_ignored_unless_configured(endpoint, fields, param):
    body = BODIES[endpoint] | fields
    for policy in ("auto", "warn"):
        assert endpoint.parse(body, policy).warnings.params("unknown_field") == [param]
    with pytest.raises(InvalidRequest) as caught:
        endpoint.parse(body, "refuse")
    assert (caught.value.field, caught.value.code) == (param, "unknown_parameter")


@pytest.mark.parametrize(
    ("endpoint", "fields", "param", "hint"),
    [
        (RESPONSES, {"temprature": 0}, "temprature", "did you mean temperature?"),
        (RESPONSES, {"maxOutputTokens": 9}, "maxOutputTokens", "did you mean max_output_tokens?"),
        (RESPONSES, {"tpo_p": 1}, "tpo_p", "did you mean top_p?"),
        (RESPONSES, {"max_tokens": 9}, "max_tokens", "max_tokens belongs to another API"),
        (RESPONSES, {"system": "Be brief."}, "system", "system belongs to another API"),
        (RESPONSES, {"reasoning": {"efort": "low"}}, "reasoning.efort", "did you mean effort?"),
        (RESPONSES, {"tools": [{"type": "function", "name": "f", "paramters": {}}]}, "tools.0.paramters", "parameters"),
        (ANTHROPIC, {"stop_sequence": ["a"]}, "stop_sequence", "did you mean stop_sequences?"),
        (ANTHROPIC, {"response_format": {}}, "response_format", "another API"),
        (ANTHROPIC, {"tools": [{"name": "f", "inputSchema": {}}]}, "tools.0.inputSchema", "did you mean input_schema?"),
        (ANTHROPIC, {"tools": [{"name": "f", "parameters": {}}]}, "tools.0.parameters", "another API"),
        (CHAT_COMPLETIONS, {"novelty": 1}, "novelty", ""),
        (COMPLETIONS, {"novelty": 1}, "novelty", ""),
    ],
)
def test_a_likely_mistake_is_refused_unless_configured(endpoint, fields, param, hint):
    body = BODIES[endpoint] | fields
    with pytest.raises(InvalidRequest) as caught:
        endpoint.parse(body, "auto")
    assert caught.value.field == param
    assert hint in caught.value.hint
    assert endpoint.parse(body, "warn").warnings.params("unknown_field") == [param]


@pytest.mark.parametrize("policy", ["auto", "warn"])
@pytest.mark.parametrize(
    ("endpoint", "fields", "param"),
    [
        (RESPONSES, {"conversation": "conv_1"}, "conversation"),
        (RESPONSES, {"speculation": {"novelty": 1}}, "speculation.novelty"),
        (ANTHROPIC, {"compaction": {}}, "compaction"),
        (ANTHROPIC, {"speculation": {"novelty": 1}}, "speculation.novelty"),
    ],
)
def test_missing_features_and_fields_of_our_own_objects_are_always_refused(endpoint, fields, param, policy):
    with pytest.raises(InvalidRequest) as caught:
        endpoint.parse(BODIES[endpoint] | fields, policy)
    assert caught.value.field == param


def test_the_work_and_the_warnings_for_unknown_fields_are_bounded():
    tools = [{"type": "function", "name": f"f{index}", "annotations": {}} for index in range(500)]
    parsed = RESPONSES.parse({"input": "Hi", "tools": tools}, "auto")
    assert len(parsed.warnings.params("unknown_field")) == MAX_WARNINGS_PER_CODE
    with pytest.raises(InvalidRequest, match="at most 32 unknown fields"):
        RESPONSES.parse({"input": "Hi"} | {f"novelty_{index}": 1 for index in range(500)}, "auto")


async def test_a_response_with_warnings_is_counted_once_per_code():
    metrics = RouterMetrics(MetricRegistry(), "none")
    app = http_app(ScriptedRouter(), OPEN, count_warning=metrics.count_warning)
    body = {"input": "Hi", "novelty": 1, "agent_hints": 1, "tools": [{"type": "web_search"}]}
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://router") as client:
        assert len(warnings_of((await client.post("/v1/responses", json=body)).json())) == 3
        assert warnings_of((await client.post("/v1/responses", json={"input": "Hi"})).json()) == []
    counted = [line for line in metrics.pages()["/metrics"]().splitlines() if line.startswith("paceline_request_warn")]
    assert sorted(counted) == [
        f'paceline_request_warnings_total{{api="responses",code="{code}"}} 1.0'
        for code in ("omitted_tool", "unknown_field")
    ]
