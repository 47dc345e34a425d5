"""transformers as a baseline in the benchmark's own process."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

from paceline.runtime.threads.compute import ComputeThread

from bench.lib.progress import track
from bench.lib.reference import Reference

TRIALS = 3
BFLOAT16 = "bfloat16"
DTYPES = (BFLOAT16, "float32")
Prompt = Sequence[int]


class HuggingFace:
    """Runs transformers on one compute thread, in several dtypes because the fastest depends on the machine."""

    def __init__(self, thread: ComputeThread, references: Mapping[str, Reference]) -> None:
        """Take one model per dtype, loaded on ``thread``: torch is slow on a second thread (see runtime.compute)."""
        self._thread = thread
        self._references = references
        self.dtype = BFLOAT16  # used for generation; set by ``choose``

    @classmethod
    async def start(cls, model: str, threads: int) -> HuggingFace:
        """Load the model in each of ``DTYPES``."""
        thread = ComputeThread("bench")
        return cls(thread, {dtype: await thread.run(partial(Reference, model, dtype, threads)) for dtype in DTYPES})

    async def choose(self, prompts: Sequence[Prompt], tokens: int) -> None:
        """Select the dtype with the fastest batched ``generate`` in short interleaved trials, and print the rates."""
        speeds: dict[str, list[float]] = {dtype: [] for dtype in self._references}
        for trial in track(range(1 + TRIALS), "transformers dtype trials"):
            for self.dtype, measured in speeds.items():
                speed = await self.batched(prompts, tokens)
                if trial:  # trial 0 is a warm-up
                    measured.append(speed)
        self.dtype = max(speeds, key=lambda dtype: max(speeds[dtype]))
        summary = ", ".join(f"{dtype} {max(measured):.3g}" for dtype, measured in speeds.items())
        print(f"transformers generate, batch size {len(prompts)}: {summary} tokens/s; using {self.dtype}", flush=True)

    async def greedy(self, prompt: Prompt, max_tokens: int) -> tuple[list[int], float]:
        return await self._thread.run(partial(self._references[self.dtype].greedy, prompt, max_tokens))

    async def batched(self, prompts: Sequence[Prompt], tokens: int) -> float:
        """Return the throughput of batched ``generate`` in tokens/s, with ``tokens`` output tokens per prompt."""
        seconds = await self._thread.run(partial(self._references[self.dtype].batch_seconds, prompts, tokens))
        return len(prompts) * tokens / seconds
