"""Runs OpenVINO GenAI's LLMPipeline in a subprocess, in the settings that are screened."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

from bench.native_peers.openvino.exports import exported, python_command
from bench.native_peers.peer import RESPONSE_TIMEOUT_S, Completion, Job, Peer, PrefillTime, Setting, peer_process

_WEIGHTS = {16: "FP16", 8: "INT8 per channel", 4: "symmetric INT4 in groups of up to 128"}


class OpenVino:
    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process

    async def complete(self, prompt: Sequence[int], max_tokens: int) -> Completion:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(json.dumps({"prompt": list(prompt), "max_tokens": max_tokens}).encode() + b"\n")
        async with asyncio.timeout(RESPONSE_TIMEOUT_S):
            line = await self._process.stdout.readline()
        if not line:
            raise RuntimeError(f"OpenVINO exited with status {await self._process.wait()}")
        return Completion(**json.loads(line))

    async def prefill(self, prompt: Sequence[int], limit_s: float) -> PrefillTime:
        limit_s = min(limit_s, RESPONSE_TIMEOUT_S)
        try:
            async with asyncio.timeout(limit_s):
                return PrefillTime((await self.complete(prompt, 1)).prefill_s)
        except TimeoutError:
            return PrefillTime(limit_s, f"{limit_s:.0f} s")


@asynccontextmanager
async def _start(venv: Path, options: dict[str, object]) -> AsyncIterator[OpenVino]:
    command = [*python_command(venv), str(Path(__file__).with_name("worker.py")), json.dumps(options)]
    async with peer_process(command) as process:
        yield OpenVino(process)


def prepare(job: Job, venv: Path) -> Peer:
    python_command(venv)
    common = {"model": exported(venv, job.model, job.bits), "threads": job.threads}

    def setting(name: str, **options: object) -> Setting:
        return Setting(name, partial(_start, venv, common | options))

    version = "".join(path.stem for path in venv.glob("lib/*/site-packages/openvino_genai-*.dist-info"))
    plain = [setting("paged attention"), setting("stateful attention", stateful=True)]
    return Peer(f"{version}, {_WEIGHTS[job.bits]}", plain)
