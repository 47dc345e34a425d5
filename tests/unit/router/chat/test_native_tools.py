"""Whole turns of current model families, with reasoning and a call, through the router."""

import json

import pytest
from paceline.text.chat_format import KNOWN_MARKERS

from tests.support.scripted_model import Script, scripted_cluster, tokenizer_files
from tests.unit.text.tool_samples import ARGUMENTS, SAMPLES, TIDE

TURNS = {
    "qwen3_coder": "<think>\nHm.\n</think>\n\n%s",
    "gemma4": "<|channel>thought\nHm.\n<channel|>%s",
    "gpt_oss": "<|channel|>analysis<|message|>Hm.<|end|><|start|>assistant%s",
    "kimi_k3": (
        "<|open|>think<|sep|>Hm.<|close|>think<|sep|><|open|>response<|sep|><|close|>response<|sep|>"
        "%s<|close|>message<|sep|>"
    ),
}
TEMPLATE = (
    "{% if tools %}{{ tools | tojson }}{% raw %}EXAMPLE{% endraw %}{% endif %}"
    "{% for message in messages %}<|im_start|>{{ message.role }}\n{{ message.content }}<|im_end|>{% endfor %}"
    "{{ '<|im_start|>assistant\n' }}"
)


@pytest.mark.parametrize("family", TURNS)
async def test_free_strict_and_named_calls(family):
    script = Script(TURNS[family] % SAMPLES[family])
    example = script.say + "<|channel|>final<|message|>" * (family == "gpt_oss")
    markers = tuple(marker for marker in sorted(KNOWN_MARKERS) if marker in example)
    named = {"type": "function", "function": {"name": "tide"}}
    async with scripted_cluster(script, tokenizer_files(TEMPLATE.replace("EXAMPLE", example), markers, True)) as served:
        for strict, choice in ((family in ("gpt_oss", "kimi_k3"), "auto"), (False, named)):
            tool = {"type": "function", "function": {"name": "tide", "parameters": TIDE, "strict": strict}}
            body = {"messages": [{"role": "user", "content": "?"}], "tools": [tool], "tool_choice": choice}
            response = await served.http.post("/v1/chat/completions", json=body | {"max_tokens": 500})
            (result,) = response.json()["choices"]
            assert (result["finish_reason"], result["message"]["content"] or "") == ("tool_calls", ""), result
            assert result["message"]["reasoning_content"] == "Hm."
            assert [json.loads(call["function"]["arguments"]) for call in result["message"]["tool_calls"]] == [
                ARGUMENTS
            ]
            assert example in script.prompts[-1]
