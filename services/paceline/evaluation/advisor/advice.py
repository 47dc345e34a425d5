"""The result of ``paceline advise``. The field names are the keys of its JSON report."""

from dataclasses import dataclass
from typing import Literal

FORMAT_VERSION = 1

Method = Literal["ngram", "model", "self", "dspark", "dflash", "eagle3"]
CHECKPOINT_METHODS = ("dspark", "dflash", "eagle3")
Action = Literal["speculate", "use a published head", "use a draft pool", "do not speculate"]


@dataclass(frozen=True, slots=True)
class Target:
    model: str  # as --model takes it: demo, a folder, a GGUF file or a Hugging Face id
    model_id: str
    weights: str = ""  # quantisation: int8, int4, w8a8 or empty
    engine: Literal["native", "vllm"] = "native"  # vllm if the prediction is for a GPU
    tensor_parallel_size: int = 1


@dataclass(frozen=True, slots=True)
class DrafterOption:
    name: str  # unique within a report
    method: Method
    model: str = ""  # the draft model as --draft-model takes it, or a checkpoint folder; empty for ngram and self
    source: str = ""  # of a suggestion from the catalogue: the URL that documents it
    is_translated: bool = False  # a draft model whose vocabulary differs from the target's


@dataclass(frozen=True, slots=True)
class Estimate:
    """A value and its 95 % interval."""

    value: float
    low: float
    high: float


@dataclass(frozen=True, slots=True)
class Capacity:
    """What one machine delivers and needs under a constant number of concurrent requests."""

    streams: int
    tokens_per_second: float  # output tokens of all streams; the time includes prefill
    cost_per_million_tokens: float  # of output, in the currency of ``Advice.hourly_price``, or else in machine-hours
    memory_bytes: int  # weights and KV caches


@dataclass(frozen=True, slots=True)
class LoadPrediction:
    """Gains are ratios to plain decoding under the same load; below 1 is a loss."""

    capacity: Capacity  # this and the next two: at the best draft length, or without drafts if all lose
    gain: Estimate
    gain_by_kind: dict[str, Estimate]  # of the requests of each kind, within the mixed traffic
    gain_by_k: dict[int, Estimate]  # with a fixed draft length


@dataclass(frozen=True, slots=True)
class CandidatePrediction:
    candidate: DrafterOption
    accepted_length_by_k: dict[int, float]  # tokens committed per round
    loads: tuple[LoadPrediction, ...]  # by ascending streams, as in ``Advice.plain``


@dataclass(frozen=True, slots=True)
class SkippedCandidate:
    candidate: DrafterOption
    reason: str


@dataclass(frozen=True, slots=True)
class TrainingPlan:
    assumed_gain: float  # of a trained drafter, from an assumed acceptance rate
    cache_tokens: int
    cache_bytes: int  # size of the target cache
    commands: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class MeasuredCandidate:
    candidate: DrafterOption
    gain: Estimate  # of whole requests, with default settings
    turns: int  # fewer than the others' if it had clearly lost


@dataclass(frozen=True, slots=True)
class Confirmation:
    """The result of running the best candidates at the recommendation's load."""

    plain_tokens_per_second: float  # of one request
    candidates: tuple[MeasuredCandidate, ...]  # the fastest first
    rivals: tuple[str, ...]  # the names of those that cannot be told apart from it
    was_busy: bool  # other programs competed for the cores


@dataclass(frozen=True, slots=True)
class Recommendation:
    action: Action
    streams: int  # the load that it is for
    reason: str  # one or two sentences
    commands: tuple[str, ...]  # shell command lines, quoted, to run in order
    candidate: DrafterOption | None = None  # what to serve now; None is plain decoding
    gain: Estimate | None = None  # of that candidate
    num_draft_tokens: int = 0  # its best fixed K, for systems that need one; 0 if every fixed K loses
    training: TrainingPlan | None = None  # set if a trained drafter might gain much more
    is_measured: bool = False  # the gain is, and not predicted
    doubt: str = ""  # why the run cannot tell that this is the best choice


@dataclass(frozen=True, slots=True)
class CostSource:
    """Where step times come from. With ``is_estimate``, every predicted figure must be labelled as an estimate."""

    description: str  # such as "measured on this machine (AMD EPYC, 2 threads)"
    is_estimate: bool = False


@dataclass(frozen=True, slots=True)
class KindSummary:
    kind: str
    num_prompts: int
    mean_prompt_tokens: float
    mean_output_tokens: float


@dataclass(frozen=True, slots=True)
class Advice:
    target: Target
    answers: str  # their origin, such as "generated at temperature 0, up to 128 tokens"
    kinds: tuple[KindSummary, ...]
    costs: CostSource
    hourly_price: float | None
    plain: tuple[Capacity, ...]
    candidates: tuple[CandidatePrediction, ...]  # may be empty
    skipped: tuple[SkippedCandidate, ...]
    recommendation: Recommendation
    notes: tuple[str, ...]  # caveats of this run
    seconds: dict[str, float]  # wall time by phase
    format_version: int = FORMAT_VERSION
    memory_bytes: int | None = None  # of the machine or GPU, if known
    confirmation: Confirmation | None = None
