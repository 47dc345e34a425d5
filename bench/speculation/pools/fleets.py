"""The inputs of the simulation: models, cards, prices and loads."""

from dataclasses import dataclass
from typing import NamedTuple

from paceline.common.config.draft import DraftConfig
from paceline.engine.loader.footprint import Footprint
from paceline.local.gpu.cards import CARDS, Card
from paceline.local.gpu.speedup import TYPICAL_CONTEXT_TOKENS
from paceline.local.gpu.step_time import GpuModel

from bench.vllm_engine.steps.models import LLAMA_1B, LLAMA_70B, QWEN3_8B, QWEN3_32B, QWEN3_600M

MAX_STREAMS: int = DraftConfig.model_fields["max_sessions"].default  # of any worker
USABLE_MEMORY_SHARE = 0.85  # assumed for weights and KV caches; the rest is working memory


class Rental(NamedTuple):
    name: str
    card: Card
    dollars_per_hour: float  # assumed


H100 = Rental("H100", CARDS["h100-sxm"], 3.0)
L40S = Rental("L40S", CARDS["l40s"], 1.0)


@dataclass(frozen=True, slots=True)
class Pair:
    name: str
    target: GpuModel
    draft: Footprint
    head_method: str  # of the fastest head that is published for the target


PAIRS = {
    "8B": Pair("Qwen3-8B on one H100", GpuModel(QWEN3_8B, H100.card), QWEN3_600M, "dspark"),
    "32B": Pair("Qwen3-32B on two H100s", GpuModel(QWEN3_32B, H100.card, 2), QWEN3_600M, "eagle3"),
    "70B": Pair("Llama 3.3 70B on four H100s", GpuModel(LLAMA_70B, H100.card, 4), LLAMA_1B, "eagle3"),
}


@dataclass(frozen=True, slots=True)
class Point:
    """One verifier under a constant load, with its share of any draft GPU."""

    streams: int
    speed: float  # tokens per second of one stream
    gpus: float
    dollars_per_hour: float

    @property
    def tokens_per_gpu_s(self) -> float:
        return self.streams * self.speed / self.gpus

    @property
    def dollars_per_million(self) -> float:
        return 1e6 * self.dollars_per_hour / (3600 * self.streams * self.speed)


def streams_that_fit(model: GpuModel, *beside: Footprint) -> int:
    """Count the requests whose KV caches fit on a model's GPUs, which also hold the models ``beside`` it."""
    sizes = (model.size, *beside)
    free_bytes = USABLE_MEMORY_SHARE * model.ranks * model.card.memory_bytes - sum(size.weights for size in sizes)
    return int(free_bytes / (TYPICAL_CONTEXT_TOKENS * sum(size.kv_per_token for size in sizes)))
