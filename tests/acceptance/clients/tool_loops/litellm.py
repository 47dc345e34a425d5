"""LiteLLM, through its OpenAI, vLLM and Anthropic providers."""

import json
import os

import litellm
import tides

BASE_URLS = {
    "openai": os.environ["OPENAI_BASE_URL"],
    "hosted_vllm": os.environ["OPENAI_BASE_URL"],
    "anthropic": os.environ["ANTHROPIC_BASE_URL"],
}
PROVIDERS = [{"model": f"{name}/{os.environ['MODEL']}", "api_base": url} for name, url in BASE_URLS.items()]
TOOLS = [{"type": "function", "function": tool} for tool in tides.DEFINITIONS]


def _loop(complete):
    for provider in PROVIDERS:
        messages, calls, thoughts = [{"role": "user", "content": tides.QUESTION}], [], []
        for _ in range(3):
            message = complete(messages=messages, tools=TOOLS, **provider).choices[0].message
            messages.append(message)
            thoughts.append(message.reasoning_content)
            for call in message.tool_calls or ():
                name, arguments = call.function.name, json.loads(call.function.arguments)
                calls.append((name, arguments))
                result = tides.FUNCTIONS[name](**arguments)
                messages.append({"role": "tool", "tool_call_id": call.id, "name": name, "content": result})
        tides.check(calls, message.content, thoughts)


def tool_loop():
    _loop(litellm.completion)


def tool_loop_streamed():
    _loop(lambda **request: litellm.stream_chunk_builder(list(litellm.completion(stream=True, **request))))


def context_window_exceeded():
    for provider in PROVIDERS:
        try:
            litellm.completion(messages=[{"role": "user", "content": "tide " * 9000}], **provider)
        except litellm.ContextWindowExceededError:
            continue
        raise AssertionError(f"{provider['model']} accepted the prompt")
