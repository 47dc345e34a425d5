"""What the cluster is compared with: Hugging Face's generation, and an engine without any cluster around it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.interface import Engine
from paceline.runtime.compute import ComputeThread

from bench.lib.reference import Reference
from bench.lib.replay import Replay, replay

KV_TOKENS = 4096
TRIALS = 3
BFLOAT16 = "bfloat16"
DTYPES = (BFLOAT16, "float32")
Prompt = Sequence[int]


class HuggingFace:
    """transformers in one thread of this process, in one or more dtypes: which is faster depends on the machine."""

    def __init__(self, thread: ComputeThread, references: Mapping[str, Reference]) -> None:
        """``references`` are by dtype, loaded in ``thread``: torch is slow in a second one (see runtime.compute)."""
        self._thread, self._references = thread, references
        self.dtype = BFLOAT16  # of what is generated from now on

    @classmethod
    async def start(cls, model: str, threads: int) -> HuggingFace:
        """In each of ``DTYPES``."""
        thread = ComputeThread("bench")
        return cls(thread, {dtype: await thread.run(partial(Reference, model, dtype, threads)) for dtype in DTYPES})

    async def choose(self, prompts: Sequence[Prompt], tokens: int) -> None:
        """Go on in the dtype in which batched ``generate`` is faster here, by short runs in turn; prints them."""
        speeds: dict[str, list[float]] = {dtype: [] for dtype in self._references}
        for trial in range(1 + TRIALS):
            for self.dtype, taken in speeds.items():
                speed = await self.batched(prompts, tokens)
                if trial:  # the first warms up
                    taken.append(speed)
        self.dtype = max(speeds, key=lambda dtype: max(speeds[dtype]))
        told = ", ".join(f"{dtype} {max(taken):.3g}" for dtype, taken in speeds.items())
        print(f"transformers generate, {len(prompts)} at once: {told} tokens/s, so {self.dtype}", flush=True)

    async def greedy(self, prompt: Prompt, max_tokens: int, **options: Any) -> tuple[list[int], float]:
        """See Reference."""
        return await self._thread.run(partial(self._references[self.dtype].greedy, prompt, max_tokens, **options))

    async def batched(self, prompts: Sequence[Prompt], tokens: int) -> float:
        """Tokens per second of batched ``generate``; every answer is ``tokens`` long."""
        seconds = await self._thread.run(partial(self._references[self.dtype].batch_seconds, prompts, tokens))
        return len(prompts) * tokens / seconds


class InProcess(HuggingFace):
    """An engine as well, in bfloat16 both."""

    def __init__(self, thread: ComputeThread, reference: Reference, engine: Engine) -> None:
        super().__init__(thread, {BFLOAT16: reference})
        self._engine = engine

    @classmethod
    async def load(cls, model: str, threads: int) -> InProcess:
        """Both."""
        thread = ComputeThread("bench")
        spec = EngineSpec(model=model, threads=threads, kv_tokens=KV_TOKENS)
        engine = (await thread.run(partial(load_engine, spec))).engine
        return cls(thread, await thread.run(partial(Reference, model, BFLOAT16, threads)), engine)

    async def replayed(self, prompt: Sequence[int], answer: Sequence[int]) -> Replay:
        """See ``replay``."""
        return await self._thread.run(partial(replay, self._engine, tuple(prompt), tuple(answer)))
