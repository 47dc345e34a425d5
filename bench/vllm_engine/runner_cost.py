"""The host time of vLLM's model runner in a decode step, and of Paceline's additions, for ``timed_executor``.

The real runner steps a tiny model on the CPU. What a GPU would do is not counted: the time inside Triton's kernels and
the forward pass, which is one graph. Each of them is charged a launch instead. Interpreting the kernels leaves the
caches cold, so the result errs on the high side.
"""

import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from statistics import median
from typing import Any

import transformers
from paceline.common.config.verifier import TargetEngineConfig, VerifierConfig, VllmConfig
from paceline.common.types.params import SamplingParams
from paceline.engine.fake.tokenizer import VOCAB_SIZE, fake_tokenizer_files
from paceline.engine.loader.resolver import resolve
from paceline.engine.round_engine import BatchUpdate, Grant, NewRequest
from paceline.vllm_adapter import environment

from bench.lib.arguments import base_parser
from bench.lib.report import benchmark_run

LAUNCH_S = 15e-6  # assumed, for one launch from Python
BATCH_SIZES = (1, 64, 256)
NUM_STEPS = 5
ARGS = ("--max-model-len=64", "--max-num-seqs=256", "--block-size=32")


class HostClock:
    """This thread's CPU time, in which every call of a device function counts as one launch."""

    def __init__(self) -> None:
        self._excess_s = 0.0
        self._is_on_device = False

    def now_s(self) -> float:
        return time.thread_time() - self._excess_s

    def on_device(self, function: Callable[..., Any]) -> Callable[..., Any]:
        def launch(*args: Any, **kwargs: Any) -> Any:
            if self._is_on_device:
                return function(*args, **kwargs)
            self._is_on_device = True
            started_s = time.thread_time()
            result = function(*args, **kwargs)
            self._excess_s += time.thread_time() - started_s - LAUNCH_S
            self._is_on_device = False
            return result

        return launch

    def timed(self, function: Callable[..., Any], times_s: list[float]) -> Callable[..., Any]:
        """Add the time of each call to the last of ``times_s``."""

        def call(*args: Any, **kwargs: Any) -> Any:
            started_s = self.now_s()
            result = function(*args, **kwargs)
            times_s[-1] += self.now_s() - started_s
            return result

        return call


def measure(folder: Path, args: tuple[str, ...]) -> None:
    environment.set_defaults()
    from paceline.vllm_adapter import loading  # noqa: PLC0415  # it needs those variables
    from triton.runtime.interpreter import GridExecutor  # noqa: PLC0415

    config = VerifierConfig(engine=TargetEngineConfig(name="vllm", vllm=VllmConfig(args=args)))
    clock = HostClock()
    GridExecutor.__call__ = clock.on_device(GridExecutor.__call__)
    with closing(loading.start(config, resolve(str(folder)))) as engine:
        worker = engine.core.model_executor.driver_worker.worker
        runner_s, injection_s = [0.0], [0.0]
        worker.model_runner.model.forward = clock.on_device(worker.model_runner.model.forward)
        worker.execute_model = clock.timed(worker.execute_model, runner_s)
        worker.sample_tokens = clock.timed(worker.sample_tokens, runner_s)
        worker.inject_drafts = clock.timed(worker.inject_drafts, injection_s)
        sampling = SamplingParams(0.0, max_tokens=60, ignore_eos=True)
        for size in BATCH_SIZES:
            texts = {1000 * size + index: [1, index] for index in range(size)}
            engine.update(BatchUpdate(added=[NewRequest(key, text, 2, sampling) for key, text in texts.items()]))
            for step in range(1, 2 + 2 * NUM_STEPS):  # a prefill, plain steps, and then steps with a draft
                drafts = (1,) if step > 1 + NUM_STEPS else ()
                engine.update(BatchUpdate(grants=[Grant(key, step, 0, len(texts[key]), drafts) for key in texts]))
                runner_s.append(0.0)
                injection_s.append(0.0)
                result = engine.step()
                for key, tokens in zip(result.request_ids, result.tokens, strict=True):
                    texts[key] += tokens
            engine.update(BatchUpdate(closed=list(texts)))
            runner_ms = 1e3 * median(runner_s[-2 * NUM_STEPS : -NUM_STEPS])
            injection_ms = 1e3 * median(injection_s[-NUM_STEPS:])
            print(f"{size} requests: the runner {runner_ms:.2f} ms; injecting drafts {injection_ms:.2f} ms", flush=True)


def main() -> int:
    options = base_parser(__doc__)
    options.add_argument("--vllm-arg", action="append", default=[], metavar="ARG", help="an argument for vLLM")
    with benchmark_run(options) as arguments, tempfile.TemporaryDirectory() as name:
        shape: dict[str, Any] = {"hidden_size": 64, "intermediate_size": 64, "num_attention_heads": 2}
        config = transformers.LlamaConfig(vocab_size=VOCAB_SIZE, num_hidden_layers=1, **shape)
        transformers.LlamaForCausalLM(config).save_pretrained(name)
        for file, content in fake_tokenizer_files().items():
            (Path(name) / file).write_bytes(content)
        measure(Path(name), (*arguments.vllm_arg, *ARGS))
    return 0


if __name__ == "__main__":
    sys.exit(main())
