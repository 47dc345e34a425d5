"""Captured completions match the served ones, and captured hidden states match transformers."""

import asyncio
import json
import random
import signal
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from numpy.typing import NDArray
from paceline.cache.targets import TargetCache
from paceline.cache.targets.journal import journals
from paceline.cache.targets.journal import load as load_journal
from paceline.cache.targets.verify import verify
from paceline.common.config.router import RouterConfig
from paceline.common.files.completions import load
from paceline.engine.loader.checkpoint.hugging_face import load_model
from paceline.engine.loader.resolver import fetch
from paceline.router.grpc.service import grpc_ingress
from paceline.router.tenants.auth import OPEN
from paceline.training.capture.__main__ import main
from paceline.training.capture.conversations import Conversation
from paceline_client import AsyncClient
from torch import Tensor

from bench.lib.small_cluster import connected, small_cluster
from tests.support.waiting import PATIENT_ROUTER, until
from tests.unit.common.runtime.main_kit import start, stop_worker

PROMPTS: list[dict[str, Any]] = [
    {"turns": ["Hello", "And then?"], "system": "Be kind."},
    {"turns": ["Tell me of rivers."]},
    {"turns": ["One", "Two", "Three"]},
]


def capture(folder: Path, model: str, *options: str) -> None:
    (folder / "p.jsonl").write_text("".join(json.dumps(prompt) + "\n" for prompt in PROMPTS))
    base = ["--model", model, "--prompts", str(folder / "p.jsonl"), "--out", str(folder / "cache")]
    assert main([*base, "--max-tokens", "24", *options]) == 0


@pytest.mark.parametrize(
    "sampling_flags", [["--temperature", "0"], ["--temperature", "0.8", "--top-p", "0.9", "--seed", "9"]]
)
async def test_captured_completions_match_the_served_ones(tmp_path: Path, sampling_flags: list[str]) -> None:
    model = "fake:seed=7,eos=0.03"
    capture(tmp_path, model, "--samples", "2", *sampling_flags)
    captured = load(tmp_path / "cache.answers.jsonl")
    completions = {entry.key: entry for entry in captured.completions}
    top_p = float(str(captured.settings["top_p"]))
    prompts_by_digest = {Conversation(tuple(entry["turns"]), entry.get("system")).digest: entry for entry in PROMPTS}
    num_checked = 0
    async with small_cluster(model, model) as (_, client):
        for digest, choice in {(entry.conversation, entry.choice) for entry in captured.completions}:
            conversation = prompts_by_digest[digest]
            messages = [{"role": "system", "content": conversation["system"]}] if "system" in conversation else []
            for turn, text in enumerate(conversation["turns"]):
                completion = completions[digest, choice, turn]
                messages.append({"role": "user", "content": text})
                served = await client.generate(
                    messages=messages,
                    seed=completion.seed,
                    choice=choice,
                    temperature=completion.temperature,
                    top_p=top_p,
                    max_tokens=24,
                )
                assert tuple(served.token_ids) == completion.tokens
                assert served.usage.prompt_tokens == len(completion.prompt)
                messages.append({"role": "assistant", "content": served.text})
                num_checked += 1
    assert num_checked == len(completions)


def count_captured(cache: Path) -> int:
    """Return the number of samples recorded in the cache's journals."""
    loaded = [load_journal(path) for path in journals(cache)] if cache.is_dir() else []
    return sum(int((pairs["index"]["seq_len"] > 0).sum()) for pairs in loaded)


async def test_a_verifier_captures_the_sessions_it_serves(tmp_path: Path) -> None:
    model, folder = "fake:seed=7,eos=0.03", tmp_path / "captures"
    child, ready = await asyncio.to_thread(
        start, "verifier", f"engine.model='{model}'", f"capture.folder={folder}", "capture.tenants=['*']"
    )
    try:
        router = await connected(RouterConfig(verifiers=(ready.address,), **PATIENT_ROUTER), random.Random(3))
        ingress = grpc_ingress(router, OPEN, "127.0.0.1", 0, max_calls=64, shared=False)
        async with AsyncClient(f"127.0.0.1:{await ingress.start()}") as client:
            texts = [f"Tell me of {topic}." for topic in ("rivers", "stones", "rivers and stones")]
            served = [await client.generate(text, seed=3, max_tokens=24) for text in texts]
        await ingress.stop(0)
        await router.close()
        await until(lambda: count_captured(folder / "000000") == len(texts), "the sessions to be released and written")
    finally:
        stderr = await asyncio.to_thread(stop_worker, child, signal.SIGTERM)
    cache = TargetCache.open(folder / "000000")
    assert f"captured 3 sessions ({cache.lengths.sum()} tokens); dropped 0" in stderr
    prompts = [tuple(text.encode()) for text in texts]
    expected = {prompt + tuple(entry.token_ids[:-1]) for prompt, entry in zip(prompts, served, strict=True)}
    assert {tuple(entry.input_ids.tolist()) for entry in cache} == expected
    assert verify(cache).intact


@pytest.mark.model
def test_captured_hidden_states_match_transformers(tmp_path: Path) -> None:
    capture(tmp_path, "demo@layers=2", "--layers=-1,0,1", "--step-tokens", "48", "--concurrency", "2")
    model = load_model(fetch("demo"), dtype=torch.float32, layers=2)
    cache = TargetCache.open(tmp_path / "cache")
    assert cache.manifest.target_layer_ids == (-1, 0, 1)
    for sample in cache:
        with torch.no_grad():
            out = model(torch.from_numpy(sample.input_ids)[None].long(), output_hidden_states=True)
        embedded, first, last = (states[0] for states in out.hidden_states)
        layers = torch.chunk(from_bfloat16(sample.hidden), 3, dim=1)
        assert torch.equal(layers[0], embedded)
        for actual, expected in ((layers[1], first), (from_bfloat16(sample.last_hidden), last)):
            relative_error = (actual - expected).square().mean().sqrt() / expected.square().mean().sqrt()
            assert relative_error < 0.02, relative_error
        normed = model.model.norm(layers[2])
        torch.testing.assert_close(normed, from_bfloat16(sample.last_hidden), rtol=2**-6, atol=2e-2)
        logits = model.lm_head(from_bfloat16(sample.last_hidden))[sample.loss_mask.nonzero()[0] - 1]
        output_ids = sample.input_ids[sample.loss_mask.nonzero()[0]]
        ranks = (logits > logits.gather(1, torch.from_numpy(output_ids).long()[:, None])).sum(1)
        assert ranks.median() < 50, "the LM head should rank each output token highly given the previous hidden state"


def from_bfloat16(bits: NDArray[np.uint16]) -> Tensor:
    """Convert raw bfloat16 bit patterns to float32."""
    return torch.from_numpy(bits.astype(np.int16)).view(torch.bfloat16).float()
