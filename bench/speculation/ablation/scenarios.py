"""The situations in which the router must choose between decoding plainly, waiting for drafts and drafting ahead."""

from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

from paceline.evaluation.advisor.step_times import SHARED_CORES, Overheads, StepTimes, gpu_step_times
from paceline.local.gpu.cards import CARDS
from paceline.local.gpu.speedup import TYPICAL_CONTEXT_TOKENS
from paceline.local.gpu.step_time import GpuModel

from bench.round_simulator.services import FREE_SERVICES, MEASURED_SERVICES, ServiceTimes
from bench.speculation.ablation import cases
from bench.speculation.ablation.traffic import Kind
from bench.vllm_engine.steps.models import LLAMA_1B, LLAMA_70B, QWEN3_8B, QWEN3_600M

_NETWORK = Overheads(message_s=0.0002)
_H100 = CARDS["h100-sxm"]
_MIXED: tuple[Kind, ...] = ("easy", "hard")


def _on(model: GpuModel) -> StepTimes:
    return gpu_step_times(model, TYPICAL_CONTEXT_TOKENS)


@dataclass(frozen=True, slots=True)
class Machine:
    target: StepTimes
    draft: StepTimes | None  # None if only lookups draft
    overheads: Overheads = _NETWORK
    services: ServiceTimes = MEASURED_SERVICES
    shares_device: bool = False
    is_cpu: bool = False


class Phase(NamedTuple):
    streams: int
    requests: int


@dataclass(frozen=True, slots=True)
class Scenario:
    machine: Machine
    phases: tuple[Phase, ...]
    kinds: tuple[Kind, ...] = _MIXED
    output_tokens: int = 256  # on average
    stalls: Literal["never", "rarely", "often"] = "never"


_CPU = Machine(
    cases.CPU.target,
    cases.CPU.draft,
    SHARED_CORES,
    FREE_SERVICES,
    shares_device=True,
    is_cpu=True,
)
_GPUS = Machine(_on(GpuModel(QWEN3_8B, _H100)), _on(GpuModel(QWEN3_600M, _H100)))
_ONE_GPU = replace(_GPUS, shares_device=True)
_ONE_CORE = replace(_GPUS, services=replace(MEASURED_SERVICES, cores=1))
_SLOW_DRAFT = replace(_GPUS, draft=_on(GpuModel(QWEN3_600M, CARDS["l4"])))
_LARGE_TARGET = Machine(_on(GpuModel(LLAMA_70B, CARDS["a100-80gb"], 2)), _on(GpuModel(LLAMA_1B, _H100)))
_GPU_LOOKUPS = replace(_GPUS, draft=None)
_CPU_LOOKUPS = replace(_CPU, draft=None, shares_device=False)


def _steady(streams: int, requests: int = 0) -> tuple[Phase, ...]:
    return (Phase(streams, requests or max(8, 2 * streams)),)


SCENARIOS = {
    "CPU, 1 stream, easy text": Scenario(_CPU, _steady(1), ("easy",)),
    "CPU, 1 stream, hard text": Scenario(_CPU, _steady(1), ("hard",)),
    "CPU, 1 stream, useless drafts": Scenario(_CPU, _steady(1), ("useless",)),
    "CPU, 1 stream, short answers": Scenario(_CPU, _steady(1, 96), output_tokens=16),
    "CPU, 1 stream, a drafter that often stalls": Scenario(_CPU, _steady(1), stalls="often"),
    "CPU, 1 stream, only lookups": Scenario(_CPU_LOOKUPS, _steady(1), ("hard", "hard", "hard", "copied")),
    "CPU, 8 streams": Scenario(_CPU, _steady(8, 24)),
    "CPU, 8 streams, useless drafts": Scenario(_CPU, _steady(8, 24), ("useless",)),
    "CPU, 32 streams": Scenario(_CPU, _steady(32)),
    "CPU, 1, 16 and 1 streams": Scenario(_CPU, (Phase(1, 3), Phase(16, 32), Phase(1, 3))),
    "one GPU, 1 stream": Scenario(_ONE_GPU, _steady(1)),
    "one GPU, 32 streams": Scenario(_ONE_GPU, _steady(32)),
    "two GPUs, 1 stream": Scenario(_GPUS, _steady(1)),
    "two GPUs, 1 stream, useless drafts": Scenario(_GPUS, _steady(1), ("useless",)),
    "two GPUs, 1 stream, a slow draft card": Scenario(_SLOW_DRAFT, _steady(1)),
    "two GPUs, 4 streams, a drafter that rarely stalls": Scenario(_GPUS, _steady(4, 16), stalls="rarely"),
    "two GPUs, 4 streams, a drafter that often stalls": Scenario(_GPUS, _steady(4, 16), stalls="often"),
    "two GPUs, 16 streams": Scenario(_GPUS, _steady(16, 48)),
    "two GPUs, 16 streams, useless drafts": Scenario(_GPUS, _steady(16, 48), ("useless",)),
    "two GPUs, 16 streams, short answers": Scenario(_GPUS, _steady(16, 480), output_tokens=16),
    "two GPUs, 64 streams": Scenario(_GPUS, _steady(64)),
    "two GPUs, 2, 48 and 2 streams": Scenario(_GPUS, (Phase(2, 6), Phase(48, 96), Phase(2, 6))),
    "a 70B target, 1 stream": Scenario(_LARGE_TARGET, _steady(1)),
    "a 70B target, 16 streams": Scenario(_LARGE_TARGET, _steady(16)),
    "GPU, 1 stream, only lookups": Scenario(_GPU_LOOKUPS, _steady(1), ("hard", "copied")),
    "GPU, 16 streams, only lookups": Scenario(_GPU_LOOKUPS, _steady(16, 48), ("hard", "hard", "hard", "copied")),
    "services on one core, 16 streams": Scenario(_ONE_CORE, _steady(16, 48)),
    "services on one core, 64 streams": Scenario(_ONE_CORE, _steady(64)),
    "services on one core, 64 streams, useless drafts": Scenario(_ONE_CORE, _steady(64), ("useless",)),
}
