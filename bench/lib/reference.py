"""Generation with transformers, as the correctness reference and the speed baseline."""

import time
from collections.abc import Sequence
from typing import Any

import torch
from paceline.engine.loader.resolver import resolve
from transformers import AutoModelForCausalLM

_DTYPES = {"float32": torch.float32, "bfloat16": torch.bfloat16}


class Reference:
    """A transformers model with its stock attention, in eager mode."""

    def __init__(self, name: str, dtype: str, threads: int) -> None:
        torch.set_num_threads(threads)
        model: Any = AutoModelForCausalLM.from_pretrained(resolve(name).folder, dtype=_DTYPES[dtype])
        self._model = model.eval()

    @torch.inference_mode()
    def greedy(self, prompt: Sequence[int], max_tokens: int) -> tuple[list[int], float]:
        """Return the output tokens of greedy ``generate`` and its duration in seconds."""
        ids = torch.tensor([list(prompt)])
        started = time.perf_counter()
        output = self._model.generate(
            ids, attention_mask=torch.ones_like(ids), max_new_tokens=max_tokens, do_sample=False
        )
        return output[0, len(prompt) :].tolist(), time.perf_counter() - started

    @torch.inference_mode()
    def top_two_gap(self, prefix: Sequence[int]) -> float:
        """Return the difference between the two largest next-token logits."""
        logits = self._model(torch.tensor([list(prefix)])).logits[0, -1].float()
        first, second = torch.topk(logits, 2).values.tolist()
        return float(first - second)
