"""Serves whole requests with a recorded pair's ranks and confidences on the virtual cluster."""

from statistics import fmean
from typing import NamedTuple

from paceline.common.types.params import SamplingParams, SpeculationMode, SpeculationParams
from paceline.drafters.choice import create_auto_drafter
from paceline.drafters.lookups.drafter import NgramDrafter
from paceline.drafters.model import DEVICE_STEP_TOKENS, STEP_TOKENS
from paceline.evaluation.advisor.recording import Exchange, Prediction, Recording
from paceline.evaluation.advisor.step_times import SHARED_CORES, SPARE_CORES, StepTimes
from paceline.router.rounds.sessions.session import SessionSpec

from bench.round_simulator.cluster import VirtualCluster
from bench.round_simulator.events import StepClock
from bench.round_simulator.replay import ReplayDraftModel, ReplayTarget
from bench.round_simulator.workers import (
    CPU_STEP_TOKENS,
    GPU_STEP_TOKENS,
    simulated_draft_worker,
    simulated_verifier,
)
from bench.speculation.ablation.variants import FIXED_K, Variant
from bench.speculation.replay import recording as ranks

_MIN_REQUESTS = 6
_KV_TOKENS = 1 << 17
_NUM_CHOICES = 4  # the draft's token and its runners-up


class Hardware(NamedTuple):
    name: str
    target: StepTimes
    draft: StepTimes
    is_cpu: bool  # the models share cores; otherwise each has a GPU


class Load(NamedTuple):
    hardware: Hardware
    num_streams: int
    prompt_tokens: int = 64
    output_tokens: int = ranks.MAX_TOKENS

    def __str__(self) -> str:
        return f"{self.hardware.name} step times, concurrency {self.num_streams}, {self.prompt_tokens}-token prompts"


# The step times are invented.
CPU = Hardware(
    "CPU", StepTimes(((1, 0.1), (8, 0.11), (256, 2.0))), StepTimes(((1, 0.01), (6, 0.011), (128, 0.128))), is_cpu=True
)
GPU = Hardware(
    "GPU",
    StepTimes(((1, 0.008), (128, 0.0092), (1024, 0.032))),
    StepTimes(((1, 0.0015), (128, 0.0018), (1024, 0.005))),
    is_cpu=False,
)
LOADS = (
    Load(CPU, 1),
    Load(CPU, 8),
    Load(GPU, 1),
    Load(GPU, 48),
    *(Load(hardware, count, prompt_tokens=1000, output_tokens=16) for hardware in (CPU, GPU) for count in (1, 8)),
)


def texts(recorded: ranks.Recording, load: Load) -> dict[str, Recording]:
    """Split the outputs by the draft's accuracy. Only copied text repeats its prompt, and so suits lookups."""
    ordered = sorted(recorded, key=lambda output: fmean(position.rank == 0 for position in output))
    third = max(1, len(ordered) // 3)
    return {
        "unpredictable": _with_tokens(ordered[:third], load, copies=False),
        "predictable": _with_tokens(ordered[-third:], load, copies=False),
        "copied": _with_tokens(ordered[-third:], load, copies=True),
    }


def _with_tokens(recorded: ranks.Recording, load: Load, *, copies: bool) -> Recording:
    exchanges, predictions = [], []
    stride = ranks.NUM_RANKS + 1
    for index in range(max(_MIN_REQUESTS, 3 * load.num_streams // 2)):
        base = (index + 1) * (load.prompt_tokens + stride * ranks.MAX_TOKENS)
        positions = [(base + stride * at, one) for at, one in enumerate(recorded[index % len(recorded)])]
        output = tuple(top + one.rank for top, one in positions)
        copied = output[: load.prompt_tokens] if copies else ()
        prompt = (*range(base - load.prompt_tokens + len(copied), base), *copied)
        output = output[: load.output_tokens]
        exchanges.append(Exchange("", prompt, SamplingParams(0, seed=index, max_tokens=len(output)), output))
        answer = [
            Prediction(range(top, top + _NUM_CHOICES), one.probabilities[:_NUM_CHOICES]) for top, one in positions
        ]
        predictions.append(answer)
    return Recording(exchanges, predictions, is_autoregressive=True)


def serving_time_s(text: Recording, load: Load, variant: Variant) -> float:
    hardware = load.hardware
    is_cpu, clock = hardware.is_cpu, StepClock()
    target = ReplayTarget(text.exchanges, hardware.target, _KV_TOKENS)
    verifier = simulated_verifier(target, CPU_STEP_TOKENS if is_cpu else GPU_STEP_TOKENS)
    engine = ReplayDraftModel(text, hardware.draft, _KV_TOKENS, clock)
    model = variant.drafter(engine, step_tokens=STEP_TOKENS if is_cpu else DEVICE_STEP_TOKENS)
    draft = simulated_draft_worker(create_auto_drafter(model, NgramDrafter()) if variant.lookups else model)
    overheads = SHARED_CORES if is_cpu else SPARE_CORES
    cluster = VirtualCluster(
        verifier, draft, clock, overheads, lambda *_: None, shares_device=is_cpu, modes=variant.modes
    )
    speculation = SpeculationParams(SpeculationMode.FIXED, FIXED_K) if variant.fixed_k else SpeculationParams()
    running = cluster.rounds.sessions
    for index, exchange in enumerate(text.exchanges):
        cluster.run_until(lambda: len(running) < load.num_streams)
        cluster.submit(SessionSpec(str(index), exchange.prompt, exchange.sampling, speculation))
    cluster.run_until(lambda: not running)
    return cluster.now
