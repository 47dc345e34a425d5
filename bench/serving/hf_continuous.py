"""Times transformers' continuous batching. It starts its own compute thread, so it needs a separate process.

Reads ``{"model", "dtype", "threads", "prompts", "num_tokens"}`` as JSON from standard input, and writes
``{"num_tokens", "duration_s"}``.
"""

from __future__ import annotations

import json
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import torch
from paceline.engine.loader.resolver import resolve
from transformers import AutoModelForCausalLM, GenerationConfig


def load_model(name: str, dtype: str, threads: int) -> Any:
    torch.set_num_threads(threads)
    model: Any = AutoModelForCausalLM.from_pretrained(resolve(name).folder, dtype=getattr(torch, dtype))
    return model.eval()


def main() -> int:
    request = json.load(sys.stdin)
    # The loading thread's OpenMP team exits with it, which leaves the CPUs to the team of transformers' thread.
    with ThreadPoolExecutor(1) as loader:
        model = loader.submit(load_model, request["model"], request["dtype"], request["threads"]).result()
    torch.set_num_threads(request["threads"])
    config_class: Any = GenerationConfig  # untyped
    config = config_class(max_new_tokens=request["num_tokens"], do_sample=False, eos_token_id=-1, pad_token_id=0)
    started = time.perf_counter()
    outputs = model.generate_batch(request["prompts"], generation_config=config)
    duration_s = time.perf_counter() - started
    num_tokens = sum(len(output.generated_tokens) for output in outputs.values())
    json.dump({"num_tokens": num_tokens, "duration_s": duration_s}, sys.stdout)
    return 0


if __name__ == "__main__":
    sys.exit(main())
