"""Configuration of a draft worker."""

from typing import Literal, Self

from pydantic import Field, field_validator, model_validator

from paceline.common.config.base import StrictConfig
from paceline.common.config.common import EngineConfig, WorkerConfig

MIN_WINDOW_TOKENS = 64


class DraftVllmConfig(StrictConfig):
    """Settings of a draft model on vLLM."""

    args: tuple[str, ...] = ()
    """vLLM's own engine arguments, such as [--quantization=fp8]. They win over the other settings."""


class DraftEngineConfig(EngineConfig):
    """A draft model and the engine that runs it."""

    name: Literal["auto", "native", "vllm"] = "auto"
    """`auto` is `vllm` on a GPU and `native` on a CPU. If vLLM is missing or cannot run the model, `auto` warns and
    uses `native`, whereas `vllm` fails."""
    vllm: DraftVllmConfig = DraftVllmConfig()

    @model_validator(mode="after")
    def _check_engine_settings(self) -> Self:
        if self.name == "native" and self.vllm.args:
            raise ValueError("vllm.args needs name: vllm or auto")
        return self

    @property
    def tries_vllm(self) -> bool:
        return self.name == "vllm" or (self.name == "auto" and self.device.startswith("cuda"))


class HiddenDrafterConfig(StrictConfig):
    """A hidden-state drafter. The checkpoint determines whether it is `dspark`, `dflash`, `eagle3` or `mtp`."""

    checkpoint: str = ""
    """Checkpoint folder, with config.json and model.safetensors. The target's own folder selects its MTP head."""
    target: str = ""
    """Target model, whose embedding and LM head the drafter uses. Defaults to the one named in config.json."""
    dtype: str = Field("bfloat16", pattern="^(float32|bfloat16)$")
    """Data type of weights and contexts."""
    device: str = "cpu"
    """cpu, cuda or cuda:N."""
    cuda_graphs: bool = True
    """On a GPU, capture the drafter as CUDA graphs at start-up. They are used only if they match eager execution."""
    threads: int | None = Field(None, ge=1, le=512)
    """CPU threads per forward pass, by default as many as for the target. The setting is per process, and
    `engine.threads` wins."""
    context_tokens: int = Field(65536, ge=256)
    """Context capacity in tokens, for all sessions together. The least recently used session is evicted first."""
    wait_ms: float = Field(10.0, gt=0)
    """Maximum time a draft request waits for its latest context features (at most a quarter of its deadline) before it
    proceeds without them."""


class ContinuationConfig(StrictConfig):
    """The store of earlier completions that the `continuation` drafter searches."""

    tokens: int = Field(262_144, ge=1024)
    """Tokens stored per tenant, at up to 32 bytes each. The oldest completions are evicted first."""
    tenants: int = Field(32, ge=1)
    """Maximum number of tenants in the store. The least recently active is evicted first."""
    ttl_s: float = Field(86_400.0, gt=0)
    """Lifetime of a stored completion."""
    excluded_tenants: tuple[str, ...] = ()
    """Tenants whose completions are neither stored nor drafted from."""
    redis: str = ""
    """Redis or Valkey URL through which draft workers share completions (redis://, rediss:// or unix://, with any
    credentials). Empty disables sharing."""
    redis_budget_ms: float = Field(100.0, gt=0)
    """Timeout of a Redis operation."""


class DraftConfig(WorkerConfig):
    """A draft worker runs the drafters."""

    engine: DraftEngineConfig | None = DraftEngineConfig(model="demo@layers=6")
    """The draft model of the `model` drafter. Null runs without one, which is the default with
    `hidden.checkpoint` unless another setting names `model`."""
    target: str = ""
    """The model that `engine` drafts for; only its tokenizer and configuration are read. If its vocabulary differs from
    the draft model's, drafts are translated. Empty drafts only for targets with the draft model's own vocabulary."""
    window_tokens: int | None = Field(None, ge=0)
    """The most tokens of a prompt that the draft model reads: its opening and its end. With the output, it reads up to
    twice as many. 0 is the model's whole context. Defaults to 1,024 on a CPU and 0 on a GPU."""
    drafters: tuple[str, ...] | None = None
    """Drafters offered. By default `ngram`, `continuation`, `model` if there is an `engine`, the drafter in
    `hidden.checkpoint` if there is one, and `auto`, which chooses between lookups and a model in every round."""
    default_drafter: str = ""
    """The drafter for requests that name none. By default the only one offered, or `auto` if there are several."""
    auto_model: Literal["", "model", "dspark", "dflash", "eagle3", "mtp"] = ""
    """The model-based drafter that `auto` uses if there are two. Defaults to the hidden-state drafter."""
    auto_weights: bool = True
    """Quantise a bfloat16 draft model (unless `engine.weights` is set), DSpark or DFlash drafter to int8 on a CPU. It
    keeps its model id, and the output does not change."""
    hidden: HiddenDrafterConfig = HiddenDrafterConfig()
    """Settings of the `dspark`, `dflash` and `eagle3` drafters."""
    learn_folder: str = ""
    """The learner's folder, from which versions are loaded: those of the draft model with the `engine` settings, and
    hidden-state drafters with the `hidden` settings."""
    max_draft_tokens: int = Field(64, ge=1, le=64)
    """Maximum number of draft tokens per round (K)."""
    max_ahead_outcomes: int = Field(16, ge=0, le=64)
    """Maximum number of branches in a request's tree when a draft model drafts ahead. The actual number adapts to
    its step time. With 0, only drafters without a draft model draft ahead."""
    ngram_min: int = Field(1, ge=1)
    """Shortest suffix the ngram drafter matches."""
    ngram_max: int = Field(5, ge=1)
    """Longest suffix that the ngram drafter searches for. Among its latest occurrences, it prefers longer matches."""
    continuation: ContinuationConfig = ContinuationConfig()
    """Settings of the `continuation` drafter."""

    @field_validator("engine", mode="before")
    @classmethod
    def _accept_any_engine_config(cls, engine: object) -> object:
        if isinstance(engine, EngineConfig) and not isinstance(engine, DraftEngineConfig):
            return engine.model_dump(include=set(EngineConfig.model_fields), exclude_unset=True)
        return engine

    @field_validator("window_tokens")
    @classmethod
    def _check_window(cls, tokens: int | None) -> int | None:
        if tokens and tokens < MIN_WINDOW_TOKENS:
            raise ValueError(f"it must be at least {MIN_WINDOW_TOKENS}, or 0 for the whole context")
        return tokens

    @model_validator(mode="before")
    @classmethod
    def _checkpoint_replaces_demo_model(cls, values: object) -> object:
        """The default engine is the demo model, which is of no use to a worker that drafts for another target."""
        if not isinstance(values, dict) or values.get("drafters") is not None:
            return values
        hidden = values.get("hidden")
        checkpoint = hidden.get("checkpoint") if isinstance(hidden, dict) else getattr(hidden, "checkpoint", "")
        wants_model = "model" in (values.get("default_drafter"), values.get("auto_model"))
        return {"engine": None, **values} if checkpoint and not wants_model else values

    @property
    def host_cache_bytes(self) -> int:
        """Host memory that stored completions may grow to."""
        return 32 * self.continuation.tokens * self.continuation.tenants

    @property
    def loaded_engine(self) -> DraftEngineConfig | None:
        """``engine``, unless the `model` drafter is not offered."""
        return self.engine if self.drafters is None or "model" in self.drafters else None
