"""``worker.py OPTIONS`` answers one JSON request per line. Runs in OpenVINO's environment."""

import json
import os
import sys
import time
from typing import Any

import numpy as np
import openvino
import openvino_genai as genai


class Timer(genai.StreamerBase):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__()
        self.arrivals: list[float] = []

    def write(self, _tokens: object) -> Any:
        self.arrivals.append(time.perf_counter())
        return genai.StreamingStatus.RUNNING

    def end(self) -> None:
        pass


def load(options: dict[str, Any]) -> Any:
    properties = {"INFERENCE_NUM_THREADS": options["threads"], "ENABLE_HYPER_THREADING": True}
    if options.get("stateful"):
        properties["ATTENTION_BACKEND"] = "SDPA"
    else:
        # The pipeline's default for a single stream, except that it would cache prefixes.
        scheduler = properties["scheduler_config"] = genai.SchedulerConfig()
        scheduler.max_num_batched_tokens = sys.maxsize
        scheduler.enable_prefix_caching = False
    return genai.LLMPipeline(options["model"], "CPU", **properties)


def main(options: dict[str, Any]) -> None:
    responses = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # Anything that OpenVINO prints goes to standard error.
    pipeline = load(options)
    for line in sys.stdin:
        request = json.loads(line)
        config = genai.GenerationConfig(max_new_tokens=request["max_tokens"])
        prompt = openvino.Tensor(np.array([request["prompt"]], dtype=np.int64))
        timer = Timer()
        started = time.perf_counter()
        (tokens,) = pipeline.generate(prompt, config, timer).tokens
        first, last = timer.arrivals[0], timer.arrivals[-1]
        response = {"tokens": tokens, "prefill_s": first - started, "decode_s": last - first}
        print(json.dumps(response), file=responses, flush=True)


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
