"""A chat template gets the nearest reasoning effort that it knows."""

import pytest

from tests.support.scripted_model import TEMPLATE, Script, scripted_cluster, tokenizer_files
from tests.unit.router.chat.kit import ASK, warnings_of

LEVELS = ("minimal", "low", "medium", "high", "xhigh", "max")
PRINTS = "{{ reasoning_effort | default('medium') }}."


def refusing_all_but(*known):
    refusal = "{{ raise_exception('no such effort') }}"
    return f"{{% if reasoning_effort is defined and reasoning_effort not in {list(known)} %}}{refusal}{{% endif %}}"


@pytest.mark.parametrize(
    ("check", "expected"),
    [
        pytest.param(refusing_all_but("low", "medium", "xhigh"), "low low medium xhigh xhigh xhigh", id="Qwen3.8"),
        pytest.param(refusing_all_but("low", "high"), "low low high high high high", id="two levels"),
        pytest.param(refusing_all_but(0.5), "medium " * 6, id="only numbers"),
        pytest.param("", "low low medium high high high", id="gpt-oss"),
        pytest.param("{% if reasoning_effort == 'max' %}{% endif %}", "low low medium high max max", id="names one"),
    ],
)
async def test_every_api_uses_the_nearest_effort(check, expected):
    script = Script("A")
    async with scripted_cluster(script, tokenizer_files(check + PRINTS + TEMPLATE)) as served:
        for effort, nearest in zip(LEVELS, expected.split(), strict=True):
            bodies = {
                "/v1/chat/completions": {"messages": ASK, "reasoning_effort": effort, "max_tokens": 1},
                "/v1/responses": {"input": ASK, "reasoning": {"effort": effort}, "max_output_tokens": 1},
            }
            if effort != "minimal":
                bodies["/v1/messages"] = {"messages": ASK, "output_config": {"effort": effort}, "max_tokens": 1}
            for path, body in bodies.items():
                assert warnings_of((await served.http.post(path, json=body)).json()) == []
                assert script.prompts[-1].startswith(f"{nearest}."), (path, effort)


async def test_the_clients_own_variable_is_left_alone():
    async with scripted_cluster(Script("A"), tokenizer_files(refusing_all_but("low") + TEMPLATE)) as served:
        body = {"messages": ASK, "output_config": {"effort": "high"}}
        assert (await served.http.post("/v1/messages/count_tokens", json=body)).status_code == 200
        body["chat_template_kwargs"] = {"reasoning_effort": "high"}
        assert "chat_template_kwargs" in (await served.http.post("/v1/messages/count_tokens", json=body)).text
