"""The model and the arguments of a server that replays transcripts, and the requests that it gets."""

import json
import time
from collections.abc import Sequence
from pathlib import Path

import aiohttp
from tokenizers import Tokenizer

from bench.lib import transcripts
from bench.vllm_engine import pace, servers
from bench.vllm_engine.agents import device, workloads
from bench.vllm_engine.agents.workloads import Turn, Workload
from bench.vllm_engine.timed_device import Panel

CONTEXT = 40_960
_EXECUTOR = "bench.vllm_engine.agents.executor"
RIVAL_ARGS = f"--spec-tokens={workloads.MAX_DRAFTS}", f"--scheduler-cls={_EXECUTOR}.ControlledScheduler"


def save_models(model: Path, **shape: int) -> Tokenizer:
    """Save the target, and its head beside it."""
    files = transcripts.agent_tokenizer_files()
    tokenizer = Tokenizer.from_buffer(files["tokenizer.json"])
    [end] = tokenizer.encode(transcripts.END).ids
    vocab_size = tokenizer.get_vocab_size()
    pace.save_model(model, files, vocab_size=vocab_size, max_position_embeddings=CONTEXT, eos_token_id=end, **shape)
    pace.save_head(model.with_name("head"), model)
    return tokenizer


def engine_args(model: Path, panel: Panel, answers: Sequence[device.Answer], kv_tokens: int) -> tuple[str, ...]:
    device.save_answers(panel.path, answers)
    return (
        *pace.VLLM_ARGS,
        *pace.device_args(panel, kv_tokens, CONTEXT),
        f"--distributed-executor-backend={_EXECUTOR}.ReplayExecutor",
        "--load-format=dummy",
        "--spec-method=eagle3",
        f"--spec-model={model.with_name('head')}",
    )


def chat_body(turn: Turn, salt: str, workload: Workload, max_tokens: int = 0) -> bytes:
    body = {
        "model": servers.MODEL_NAME,
        "messages": turn.messages,
        "max_tokens": max_tokens or device.FIRST_ANSWER + turn.index,
        "temperature": 0,
        "chat_template_kwargs": {"enable_thinking": False},
        "cache_salt": f"{salt}-{turn.scope}",
        "stream": True,
        "stream_options": {"include_usage": True},
    }
    return json.dumps(body | ({} if max_tokens else workload.options)).encode()


async def stream(http: aiohttp.ClientSession, body: bytes) -> tuple[float, float, bytes]:
    """Return the seconds since the first text and since the request, and the events. They are parsed afterwards."""
    started_s = time.perf_counter()
    async with http.post("/v1/chat/completions", data=body, headers={"Content-Type": "application/json"}) as response:
        if not response.ok:
            raise RuntimeError(f"{response.url} answered {response.status}: {await response.text()}")
        head = await servers.read_to_first_text(response)
        first_s = time.perf_counter()
        rest = await response.content.read()
    ended_s = time.perf_counter()
    return ended_s - first_s, ended_s - started_s, head + rest
