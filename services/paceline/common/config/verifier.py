"""Configuration of a verifier."""

from typing import Annotated, Literal, Self

from pydantic import Field, model_validator

from paceline.common.config.base import StrictConfig
from paceline.common.config.common import EngineConfig, WorkerConfig
from paceline.common.types.params import MAX_STOP_STRING_CHARS, MAX_STOP_STRINGS
from paceline.common.types.table_sizes import TRACKED_BLOCKS

DEFAULT_CACHE_BYTES = 1 << 30  # of the memory tier without a GPU
TRANSIT_BYTES = 512 << 20  # beyond the memory tier's capacity, for blocks that are being read or written
PINNED_BYTES_PER_S = 512 << 20  # a low estimate of how fast a GPU pins that tier, for the time limits of a start


class CaptureConfig(StrictConfig):
    """Capture of hidden states from live traffic into target caches, for training drafters."""

    folder: str = ""
    """Folder that receives a series of target caches. Empty disables capture."""
    tenants: tuple[str, ...] = ()
    """Tenants whose sessions may be captured. `*` matches all."""
    share: float = Field(1.0, gt=0, le=1)
    """Fraction of their sessions to capture."""
    retention_bytes: int = Field(10 << 30, ge=1 << 20)
    """Maximum size of the folder. The oldest cache is deleted when it is full."""
    memory_bytes: int = Field(256 << 20, ge=1 << 20)
    """Size of each of two buffers, for running sessions and for pending writes. Captures beyond it are dropped."""
    layers: tuple[int, ...] = ()
    """Layers captured besides the final hidden states; -1 is the embedding. Defaults to five, spaced as in DeepSpec."""


class CacheConfig(StrictConfig):
    """Prefix cache tiers outside the engine's KV cache: host memory, Redis and disk."""

    never_blank = ("memory_bytes", "tenant_bytes", "ttl_s")

    memory_bytes: int | None = Field(None, ge=0)
    """Capacity of the host memory tier. 0 disables all tiers. Null means 1 GiB, or on vLLM with a GPU, that GPU's share
    of the free memory, up to 8 times its KV cache."""
    keep_free_bytes: int = Field(0, ge=0)
    """Memory that other programs have yet to take, which that share leaves out. `serve` sets it for its other
    processes and its Redis."""
    tenant_bytes: int | None = Field(None, ge=1)
    """Per-tenant limit in the memory tier, enforced by LRU eviction. Null means no limit."""
    redis: str = ""
    """Redis or Valkey URL of a tier that verifiers can share (redis://, rediss:// or unix://, with any credentials).
    Its capacity is the server's maxmemory. Empty disables it."""
    redis_budget_ms: float = Field(200.0, gt=0)
    """Timeout of a Redis lookup, after which the prefix is recomputed."""
    folder: str = ""
    """Folder of the disk tier, which verifiers can share. Empty disables it."""
    more_folders: tuple[str, ...] = ()
    """Additional folders on other disks. Blocks are spread over all folders."""
    folder_bytes: int = Field(16 << 30, ge=1 << 24)
    """Maximum size of each folder."""
    ttl_s: float | None = Field(None, gt=0, le=1e9)
    """Lifetime of a block in Redis and on disk, from when it was written. Null keeps it until it is evicted."""
    write: Literal["selective", "through", "back"] = "selective"
    """When blocks are written to Redis and disk: on second use (`selective`), immediately (`through`), or on eviction
    from memory (`back`). `selective` writes long prompts on first use, as long as a quarter of them get a second. A
    verifier that drains also writes its latest prompts."""
    tracked_blocks: int = Field(TRACKED_BLOCKS, ge=1)
    """Size of the verifier's tables of recent blocks. One table detects a block's second use, and one for each store
    prevents repeated writes. Each entry takes about 200 bytes."""


LOOKUP_TOKENS = 31


class VllmConfig(StrictConfig):
    """Settings of the vLLM engine."""

    args: tuple[str, ...] = ()
    """vLLM's own engine arguments, such as [--tensor-parallel-size=2, --max-model-len=8192]. With
    --spec-method=mtp or --speculative-config, a head such as MTP, EAGLE-3 or DFlash drafts inside the verifier."""
    num_speculative_tokens: int = Field(7, ge=1, le=64)
    """Maximum number of tokens that a head drafts per round. Steps can always verify as many, from any drafter."""
    max_lookup_tokens: int | None = Field(None, ge=0, le=64)
    """Maximum number of draft tokens per round, if that is more than `num_speculative_tokens`. By default, `serve` and
    pods take as many up to 31 as memory allows, or up to 15 for a model with recurrent layers, where each request
    reserves a state for each token. Otherwise it is 31, or 0 for such a model."""
    max_padded_rows: int | None = Field(None, ge=0)
    """Pad a step's drafts to one length, which full CUDA graphs need, only if that makes at most this many rows. By
    default, a step is padded if a full graph can take it and that is expected to be faster."""
    head: Literal["required", "optional", "off"] = "required"
    """What to do with a head that `args` name. With `optional`, a verifier starts again without it if vLLM fails, or
    if it leaves less than 4,096 tokens of context. Pods set that for a head that they chose."""
    context_limit: int | None = Field(None, ge=1)
    """An upper limit on the context length. Unlike --max-model-len, it lets a verifier start with less."""

    def lookup_tokens(self, *, has_states: bool) -> int:
        if self.max_lookup_tokens is not None:
            return self.max_lookup_tokens
        return 0 if has_states else LOOKUP_TOKENS


# The native engine's settings that vLLM cannot honour, with their replacements.
_NATIVE_ONLY = {
    "weights": "--quantization",
    "context_length": "--max-model-len",
    "kv_tokens": "--kv-cache-memory-bytes",
    "kv_memory_fraction": "--gpu-memory-utilization",
}


class TargetEngineConfig(EngineConfig):
    """The target model and the engine that runs it."""

    name: Literal["native", "vllm"] = "native"
    """`native` is Paceline's own engine, for CPUs. `vllm` is for GPUs and needs the `vllm` extra; it uses `model`,
    `model_id`, `dtype` and `vllm`, and the GPUs in CUDA_VISIBLE_DEVICES."""
    vllm: VllmConfig = VllmConfig()

    @model_validator(mode="after")
    def _check_engine_settings(self) -> Self:
        if self.name == "native" and self.vllm.args:
            raise ValueError("vllm.args needs name: vllm")
        for key, argument in _NATIVE_ONLY.items():
            if self.name == "vllm" and getattr(self, key):
                raise ValueError(f"{key} applies to the native engine; put {argument} in vllm.args instead")
        if self.name == "vllm" and self.device.startswith("cuda:"):
            raise ValueError("vLLM does not use device; select its GPUs with CUDA_VISIBLE_DEVICES")
        return self


_StopString = Annotated[str, Field(min_length=1, max_length=MAX_STOP_STRING_CHARS)]


class SamplingConfig(StrictConfig):
    """Defaults for the options that a request omits. Each replaces the model's own default; null keeps that."""

    temperature: float | None = Field(None, ge=0, le=100)
    """0 is greedy decoding."""
    top_k: int | None = Field(None, ge=-1, le=2**31)
    """0 and -1 keep every token."""
    top_p: float | None = Field(None, gt=0, le=1)
    """1 keeps every token."""
    min_p: float | None = Field(None, ge=0, le=1)
    """0 keeps every token."""
    repetition_penalty: float | None = Field(None, gt=0, le=10)
    """1 is no penalty."""
    presence_penalty: float | None = Field(None, ge=-2, le=2)
    """0 is no penalty."""
    frequency_penalty: float | None = Field(None, ge=-2, le=2)
    """0 is no penalty."""
    stop: tuple[_StopString, ...] | None = Field(None, max_length=MAX_STOP_STRINGS)
    """Stop strings for requests that have none. An empty list removes the model's."""


class ImagesConfig(StrictConfig):
    """Images in prompts, for a model that reads them."""

    max_tokens: int = Field(1280, ge=0, le=16_384)
    """Larger images are scaled down to this many tokens, as far as the model allows. 0 serves only text."""
    cache_bytes: int = Field(1 << 30, ge=1)
    """Host memory for the images of running and recent requests. While running ones fill it, new images are refused."""


class VerifierConfig(WorkerConfig):
    """A verifier runs the target model."""

    engine: TargetEngineConfig = TargetEngineConfig()
    chat_template: str = ""
    """A Jinja chat template that replaces the model's: a file's path, or the template's text."""
    sampling_source: Literal["auto", "file", "none"] = "auto"
    """Where the model's sampling defaults come from. `file` is its generation_config.json or GGUF metadata alone.
    `auto` also uses its Ollama parameters, and its family's recommendation if the file has none."""
    sampling: SamplingConfig = SamplingConfig()
    step_tokens: int = Field(256, ge=2)
    """Token budget of one step of the native engine; vLLM has --max-num-batched-tokens. Longer prompts are prefilled in
    chunks."""
    target_itl_ms: float = Field(0.0, ge=0)
    """Approximate inter-token latency to hold for running requests during prefill; prefill chunks are sized to meet it.
    0 means three times the latency without prefill. Native engine only."""
    projectors: tuple[str, ...] = ()
    """Checkpoint folders of the hidden-state drafters for which context features are kept for draft workers."""
    initial_projector: bool = False
    """Also keep context features for a first drafter that the learner has yet to train."""
    share_prefixes: bool = True
    """Enable prefix caching between the sessions of a tenant. Disable it to benchmark prefill."""
    trim_sliding_windows: bool = True
    """Sliding-window layers keep only their window. If false they keep every token, which takes several times the
    memory, but lets a request reuse any part of a prompt without the cache tiers. Native engine only."""
    max_draft_tokens: int = Field(64, ge=0, le=64)
    """Maximum number of draft tokens verified per round."""
    images: ImagesConfig = ImagesConfig()
    capture: CaptureConfig = CaptureConfig()
    cache: CacheConfig = CacheConfig()

    @property
    def window_step_tokens(self) -> int | None:
        """The rows for which trimmed windows need room, or None if they are not trimmed."""
        return self.step_tokens if self.trim_sliding_windows else None

    @property
    def host_cache_bytes(self) -> int:
        """Host memory that the prefix cache and both capture buffers may grow to."""
        tier_bytes = DEFAULT_CACHE_BYTES if self.cache.memory_bytes is None else self.cache.memory_bytes
        transit_bytes = TRANSIT_BYTES if tier_bytes and self.engine.name == "vllm" else 0  # which a GPU pins
        return tier_bytes + transit_bytes + (2 * self.capture.memory_bytes if self.capture.folder else 0)
