"""Whole requests with uncached prompts on the real cores in virtual time, at the step times of two CPU cores."""

import random
from dataclasses import dataclass, field, replace
from functools import cache

from paceline.common.types.params import SamplingParams, SpeculationMode, SpeculationParams
from paceline.common.types.requests import Committed
from paceline.drafters.choice import create_auto_drafter
from paceline.drafters.lookups.drafter import NgramDrafter
from paceline.drafters.model import ModelDrafter
from paceline.drafters.selection import CPU_WINDOW_TOKENS
from paceline.evaluation.advisor.recording import Exchange, Prediction, Recording
from paceline.evaluation.advisor.step_times import SHARED_CORES, SPARE_CORES, StepTimes
from paceline.router.rounds.sessions.session import SessionSpec

from bench.round_simulator.cluster import VirtualCluster
from bench.round_simulator.events import StepClock
from bench.round_simulator.replay import ReplayBlockDrafter, ReplayDraftModel, ReplayTarget
from bench.round_simulator.workers import CPU_STEP_TOKENS, simulated_draft_worker, simulated_verifier

TARGETS = {
    "3B": StepTimes(((1, 0.33), (6, 0.33), (256, 0.33 + 250 * 0.035))),
    "360M": StepTimes(((1, 0.025), (6, 0.028), (256, 0.6))),
    "8 ms": StepTimes(((1, 0.008), (128, 0.0092), (1024, 0.032))),
    "8 ms up to 32 rows": StepTimes(((1, 0.008), (32, 0.008), (1024, 0.256))),
}
DRAFT = StepTimes(((1, 0.01), (6, 0.011), (128, 0.128)))
GPU_DRAFT = StepTimes(((1, 0.0015), (128, 0.0018), (1024, 0.005)))
CONTENTION = 3.0  # two teams of compute threads on the same cores stall each other at every barrier
KV_TOKENS = 1 << 15
PLAIN = SpeculationParams(SpeculationMode.OFF)
DEFAULT = SpeculationParams()


@dataclass(frozen=True)
class Request:
    prompt_len: int = 150
    output_len: int = 24
    acceptance: float = 0.77
    confidence: float | None = None  # that the draft claims on average; None if it is calibrated
    max_tokens: int | None = None  # if set, the output ends with a stop token
    copies_prompt: bool = False
    is_plain: bool = False  # the client turns speculation off
    system_len: int = 0  # of a prefix that all requests share


@dataclass
class Answer:
    submitted_s: float
    first_token_s: float = 0.0
    finished_s: float = 0.0
    rounds: list = field(default_factory=list)


class CountingDraftModel(ReplayDraftModel):
    num_rows = 0

    def step(self, plan):
        self.num_rows += plan.rows
        return super().step(plan)


@cache
def _record(index, request):
    rng = random.Random(index)
    tokens = rng.sample(range(10**4, 10**6), request.prompt_len + request.output_len)
    prompt = (*range(1000, 1000 + request.system_len), *tokens[: request.prompt_len])
    output = tuple(tokens[: request.output_len] if request.copies_prompt else tokens[request.prompt_len :])
    predictions = []
    for token in output:
        mean = request.confidence or request.acceptance
        confidence = rng.betavariate(1.5 * mean, 1.5 * (1 - mean))
        is_right = rng.random() < (request.acceptance if request.confidence else confidence)
        predictions.append(Prediction((token if is_right else token + 1,), (confidence,)))
    sampling = SamplingParams(0, seed=index, max_tokens=request.max_tokens or len(output), stop_token_ids=output[-1:])
    return Exchange("", prompt, sampling, output), predictions + [Prediction()] * 16


def _blocks(predictions):
    blocks = ([item for item in predictions[start : start + 7] if item.tokens] for start in range(len(predictions)))
    return [Prediction([p.tokens[0] for p in block], [p.confidences[0] for p in block]) for block in blocks]


class Run:
    """Serves the requests in bursts of ``streams``, or replaces each at once in a ``closed_loop``."""

    def __init__(
        self,
        target,
        requests,
        streams=1,
        speculation=DEFAULT,
        *,
        closed_loop=False,
        shared=True,
        drafter="model",
        draft_ahead="never",
        draft_times=DRAFT,
        window_tokens=CPU_WINDOW_TOKENS,
    ):
        exchanges, predictions = zip(*(_record(*item) for item in enumerate(requests)), strict=True)
        clock = StepClock()
        self.draft = CountingDraftModel(Recording(exchanges, predictions, True), draft_times, KV_TOKENS, clock)
        model = ModelDrafter(self.draft, window_tokens=window_tokens) if drafter == "model" else None
        if drafter == "block":
            blocks = Recording(exchanges, [_blocks(answer) for answer in predictions], False)
            model = ReplayBlockDrafter(blocks, SHARED_CORES.with_features(replace(DRAFT, prefill_weight=0.02)), clock)
        self.cluster = VirtualCluster(
            simulated_verifier(ReplayTarget(exchanges, TARGETS[target], KV_TOKENS), CPU_STEP_TOKENS),
            simulated_draft_worker(create_auto_drafter(model, NgramDrafter())),
            clock,
            replace(SHARED_CORES, contention=CONTENTION) if shared else SPARE_CORES,
            self._on_event,
            shares_device=shared,
            draft_ahead=draft_ahead,
        )
        self.answers = []
        running = self.cluster.rounds.sessions
        for index, exchange in enumerate(exchanges):
            if len(running) == streams:
                self.cluster.run_until(lambda: len(running) < (streams if closed_loop else 1))
            self.answers.append(Answer(self.cluster.now))
            params = PLAIN if requests[index].is_plain else speculation
            self.cluster.submit(SessionSpec(str(index), exchange.prompt, exchange.sampling, params))
        self.cluster.run_until(lambda: not running)
        self.seconds = self.cluster.now
        for answer, exchange in zip(self.answers, exchanges, strict=True):
            assert tuple(token for event in answer.rounds for token in event.verdict.tokens) == exchange.output

    def _on_event(self, session_id, event):
        if isinstance(event, Committed):
            answer = self.answers[int(session_id)]
            answer.rounds.append(event)
            answer.finished_s = self.cluster.now - answer.submitted_s
            answer.first_token_s = answer.first_token_s or answer.finished_s


def speedup(target, requests, streams=1, **options):
    return Run(target, requests, streams, PLAIN, **options).seconds / Run(target, requests, streams, **options).seconds
