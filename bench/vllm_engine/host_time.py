"""Paceline's host time per step on the vLLM engine, against the time of vLLM's scheduler in the same steps.

Real steps of a tiny random model verify 64 requests with 4 drafts each, of which half are accepted. vLLM's time is that
of `schedule` and `update_from_output`. Paceline's is everything of ours from planning a step to its verdicts: the
verifier's core with detokenisation and stop conditions, the adapter that drives the scheduler, and our hooks in the
worker, which include the sampler. Receiving rounds and sending verdicts overlap with steps and are not counted; `bench
rounds` covers the transport. On a CPU, the sampler's time also includes arithmetic that a GPU would do.

Bar: Paceline's time is at most half of the scheduler's, for greedy and for seeded requests.
"""

from __future__ import annotations

import random
import statistics
import sys
import tempfile
import time
from argparse import Namespace
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import transformers
from paceline.config.verifier import TargetEngineConfig, VerifierConfig, VllmConfig
from paceline.engine.fake.tokenizer import fake_tokenizer_files
from paceline.types.messages import Fence, PrefixDigest, Proposal, SessionOpen, Verdict, VerifyTask
from paceline.types.params import SamplingParams
from paceline.verifier.assembly import LoadedRoundEngine, build_verifier, load

from bench.lib import stats
from bench.lib.arguments import SampleSize, base_parser
from bench.lib.progress import track
from bench.lib.report import benchmark_run

NUM_REQUESTS = 64
NUM_DRAFTS = 4
PROMPT_TOKENS = 8
VOCAB_SIZE = 16  # so that the sampler's arithmetic, which a GPU would do, is small beside its launches
FORCED, WRONG = 1, 2  # a logit bias forces the output, so that acceptance is known
DRAFTS = Proposal((FORCED, FORCED, WRONG, WRONG))
MAX_SHARE = 0.5
CASES = {"greedy": 0.0, "seeded": 0.8}
SCHEDULER, EXECUTOR = "vLLM's scheduler", "vLLM's executor"
CORE, ADAPTER, HOOKS, SAMPLER = OURS = ("core", "adapter", "worker hooks", "sampler")


class Stopwatch:
    """Sums the time of wrapped methods by label, excluding that of wrapped methods that they call."""

    def __init__(self) -> None:
        self.seconds: Counter[str] = Counter()
        self._nested_s = [0.0]

    def wrap(self, label: str, owner: object, *methods: str) -> None:
        for method in methods:
            setattr(owner, method, self._timed(label, getattr(owner, method)))

    def _timed(self, label: str, function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            self._nested_s.append(0.0)
            started_s = time.perf_counter()
            result = function(*args, **kwargs)
            elapsed_s = time.perf_counter() - started_s
            self.seconds[label] += elapsed_s - self._nested_s.pop()  # type: ignore[assignment]
            self._nested_s[-1] += elapsed_s
            return result

        return call


def save_model(folder: Path) -> None:
    torch.manual_seed(0)
    shape: dict[str, Any] = {
        "hidden_size": 64,
        "intermediate_size": 64,
        "num_hidden_layers": 1,
        "num_attention_heads": 2,
    }
    transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=VOCAB_SIZE, **shape)).save_pretrained(folder)
    for name, content in fake_tokenizer_files().items():
        (folder / name).write_bytes(content)


def instrument(stopwatch: Stopwatch, engine: Any) -> None:
    core = engine.core
    worker = core.model_executor.driver_worker.worker
    stopwatch.wrap(ADAPTER, engine, "step")
    stopwatch.wrap(SCHEDULER, core.scheduler, "schedule", "update_from_output")
    stopwatch.wrap(EXECUTOR, core.model_executor, "execute_model", "sample_tokens")
    stopwatch.wrap(HOOKS, worker, "inject_drafts")
    stopwatch.wrap(HOOKS, worker.model_runner.speculator, "propose")
    stopwatch.wrap(SAMPLER, worker.processor, "begin_step", "apply")


def time_steps(verifier: Any, engine: Any, stopwatch: Stopwatch, temperature: float, count: int) -> list[Counter[str]]:
    """Return the seconds by label of ``count`` steps, after the prefill and one warm-up."""
    rng = random.Random(0)  # noqa: S311
    tokens = {str(number): rng.choices(range(VOCAB_SIZE), k=PROMPT_TOKENS) for number in range(NUM_REQUESTS)}
    for seed, (name, prompt) in enumerate(tokens.items()):
        params = SamplingParams(temperature, seed=seed, max_tokens=400, logit_bias=((FORCED, 100.0),))
        verifier.open(SessionOpen(name, 1, "router", tuple(prompt), len(prompt), params), 0.0)
    timings = []
    for round_id in track(range(count + 2), "steps"):
        for name, prefix in tokens.items():
            fence = Fence(name, verifier.incarnation, 1, round_id, len(prefix), PrefixDigest(prefix).value)
            verifier.submit("router", VerifyTask(fence, DRAFTS), 0.0)
        stopwatch.seconds = Counter()
        plan = verifier.plan(0.0)
        outputs = verifier.complete(plan, engine.step(plan), 0.0)
        verifier.report(plan, 0.0)
        timings.append(stopwatch.seconds)
        assert len(outputs) == NUM_REQUESTS, len(outputs)
        for output in outputs:
            verdict = output.result.outcome
            assert isinstance(verdict, Verdict), verdict
            assert not round_id or (verdict.verify_len, verdict.accepted) == (NUM_DRAFTS, 2), verdict
            tokens[output.result.fence.session_id] += verdict.tokens
    verifier.drop_router("router")
    return timings[2:]


def measure(arguments: Namespace, folder: Path) -> bool:
    save_model(folder)
    args = (*arguments.vllm_arg, f"--max-num-seqs={NUM_REQUESTS}", "--max-model-len=512", "--block-size=32")
    vllm = VllmConfig(args=args, num_speculative_tokens=NUM_DRAFTS)
    config = VerifierConfig(engine=TargetEngineConfig(name="vllm", model=str(folder), vllm=vllm))
    loaded = load(config, lambda line: print(line, file=sys.stderr))
    assert isinstance(loaded, LoadedRoundEngine)
    verifier = build_verifier(config, loaded, "bench")
    stopwatch = Stopwatch()
    instrument(stopwatch, loaded.engine)
    stopwatch.wrap(CORE, verifier, "plan", "complete", "report")
    met = True
    for name, temperature in CASES.items():
        steps = time_steps(verifier, loaded.engine, stopwatch, temperature, max(arguments.steps, stats.MIN_REPEATS))
        medians = {label: 1e6 * statistics.median(step[label] for step in steps) for label in (SCHEDULER, *OURS)}
        print(f"{name}, µs per step: {', '.join(f'{label} {value:.0f}' for label, value in medians.items())}")
        scheduler_s = [step[SCHEDULER] for step in steps]
        driving_s = [step[ADAPTER] + step[HOOKS] for step in steps]
        print(f"{name}, adapter and worker hooks over the scheduler: {stats.ratio(driving_s, scheduler_s)}")
        ours_s = [sum(step[label] for label in OURS) for step in steps]
        met &= stats.at_most(f"{name}, Paceline over the scheduler", stats.ratio(ours_s, scheduler_s), MAX_SHARE)
    loaded.engine.close()
    return met


def main() -> int:
    options = base_parser(__doc__)
    options.add_argument("--steps", type=int, default=SampleSize(20, quick=5), help="per case (default: %(default)s)")
    options.add_argument("--vllm-arg", action="append", default=[], metavar="ARG", help="an argument for vLLM")
    with benchmark_run(options) as arguments, tempfile.TemporaryDirectory() as folder:
        met = measure(arguments, Path(folder))
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
