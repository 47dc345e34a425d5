"""Configuration of a router."""

from typing import Literal

from pydantic import Field, model_validator

from paceline.common.config.base import StrictConfig
from paceline.common.config.common import RedisRegistry, ServiceConfig, Tls
from paceline.common.types.requests import ContentPolicy
from paceline.common.types.table_sizes import AFFINITY_PREFIXES

# The keys of the tables in ``text``, which this layer cannot import. Tests keep them equal.
ToolFormatName = Literal[
    "",
    "apertus",
    "apriel",
    "cohere",
    "deepseek",
    "deepseek_v32",
    "deepseek_v4",
    "functionary",
    "gemma4",
    "gigachat",
    "glm",
    "gpt_oss",
    "granite",
    "hermes",
    "hunyuan_v3",
    "json",
    "k2_horizon",
    "kimi_k2",
    "kimi_k3",
    "lfm2",
    "llama",
    "minimax_m1",
    "minimax_m2",
    "minimax_m3",
    "mistral",
    "nemotron",
    "qwen3_coder",
    "seed_oss",
    "solar",
]
ReasoningParserName = Literal[
    "", "apertus", "apriel", "cohere", "command_r", "gemma4", "gpt_oss", "hunyuan", "ifm", "inkling", "kimi", "kimi_k3",
    "minimax_m3", "mistral", "muse", "none", "seed", "solar", "think",
]  # fmt: skip
UnknownFields = Literal["auto", "refuse", "warn"]
VllmNames = Literal["beside", "within", "none"]
DEFAULT_KEEP_ALIVE_S = 10.0
_REFUSAL_DELAY_S = 0.1  # the queue is polled
MAX_DEFAULT_SILENCE_S = 50.0  # many proxies end a response that is silent for a minute


class RouterRegistry(RedisRegistry):
    """Discovery of workers in addition to the statically configured ones."""

    selector: str = ""
    """Label selector for the workers' Kubernetes Services in the router's namespace. An alternative to Redis."""


class AuditConfig(StrictConfig):
    """The audit log, which records every token and failure regardless of trace sampling."""

    never_blank = ("retention_bytes",)

    folder: str = ""
    """Folder of the audit log, which routers can share. Empty disables the log."""
    anchors: str = ""
    """Folder for the heads of the hash chains. Keep it out of reach of anyone who can modify the log. Defaults to a
    subfolder of the log."""
    on_write_error: Literal["degrade", "block"] = "block"
    """While the log cannot be written, `block` refuses new requests, fails running ones after 30 s and reports that the
    router is not ready. With `degrade`, requests continue and are marked unaudited, and may be missing from bills."""
    wait_ms: float = Field(1000.0, gt=0)
    """With `degrade`: maximum time a token waits for its record to be written."""
    fsync_s: float = Field(1.0, gt=0)
    """Interval between fsyncs. It bounds what a power failure can lose and what truncating the log can hide."""
    file_bytes: int = Field(64 << 20, ge=1024)
    """A file is sealed and compressed when it reaches this size or is a day old."""
    retention_days: float = Field(190.0, gt=0)
    """Files older than this are deleted."""
    retention_bytes: int | None = Field(None, ge=1)
    """Approximate size limit of the log; the oldest files are deleted first. Null means no limit."""


class ResponseStoreConfig(StrictConfig):
    """The responses that `previous_response_id` and `item_reference` can refer to."""

    memory_bytes: int = Field(128 << 20, ge=0)
    """Memory for them in a router without `state_redis`. 0 stores none, even with `state_redis`."""
    tenant_bytes: int = Field(256 << 20, ge=1)
    """Limit for each tenant, which then loses its least recently used. A conversation may take a quarter."""
    ttl_s: int = Field(86_400, ge=1)
    """Time that a response is kept after its last use, or that of a later turn."""


class RouterConfig(ServiceConfig):
    """A router serves the HTTP and gRPC APIs and schedules rounds on the workers."""

    never_blank = ("tenant_max_sessions", "tenant_max_waiting", "max_tokens_limit", "request_timeout_s")

    verifiers: tuple[str, ...] = ()
    """Addresses of verifiers, as host:port."""
    drafts: tuple[str, ...] = ()
    """Addresses of draft workers, as host:port."""
    registry: RouterRegistry = RouterRegistry()
    state_redis: str = ""
    """URL of a Redis or Valkey server that evicts nothing, apart from the cache's. It holds stored responses, rate
    limits, budgets and the other state that makes several routers one service. `serve` starts one for several routers,
    and the Helm chart installs one."""
    ingress_tls: Tls = Tls()
    """TLS for the HTTP and gRPC APIs. With `ca_file`, clients need certificates."""
    http_host: str = "127.0.0.1"
    """Listen address of the OpenAI-compatible HTTP API."""
    http_port: int = Field(8000, ge=0, le=65535)
    """Port of the OpenAI-compatible HTTP API."""
    http_allowed_hosts: tuple[str, ...] = ()
    """Names accepted in the `Host` header besides IP addresses and localhost. `*` accepts any, and is the default
    unless the router is on loopback without API keys."""
    http_idle_timeout_s: int = Field(620, ge=1)
    """Time that an idle HTTP connection stays open. It must exceed your proxy's, or a request can meet a closing
    connection and get status 502."""
    grpc_host: str = "127.0.0.1"
    """Listen address of the gRPC API."""
    grpc_port: int = Field(9000, ge=0, le=65535)
    """Port of the gRPC API."""
    replicas: int = Field(1, ge=1, le=64)
    """Number of router processes."""
    start_timeout_s: float = Field(120.0, gt=0)
    """Maximum wait at start-up for the first verifier to respond. Until then, requests get status 503."""
    api_keys_file: str = ""
    """YAML file that maps API keys to tenants. Empty disables authentication, which requires both APIs on loopback."""
    max_sessions: int = Field(256, ge=1)
    """Maximum running requests per router. Tenants share them fairly, subject to the verifiers' KV cache capacity."""
    max_waiting: int = Field(256, ge=0)
    """Maximum queued requests per router; further ones fail with RESOURCE_EXHAUSTED. Tenants share the queue by weight.
    If one tenant has filled it, others still get their share, up to twice this number in all."""
    tenant_max_sessions: int | None = Field(None, ge=1)
    """Maximum running requests per tenant, unless the keys file sets one. Null means no limit."""
    tenant_max_waiting: int | None = Field(None, ge=0)
    """Maximum queued requests per tenant, unless the keys file sets one. Null means no limit."""
    target_ttft_ms: float | None = Field(None, gt=0)
    """Target time to first token. With either target, the router holds the requests that the verifiers cannot take,
    and starts those first that can still meet it."""
    target_itl_ms: float | None = Field(None, gt=0)
    """Target inter-token latency, averaged over a request. New requests wait while running ones would miss it."""
    queue_timeout_s: float = Field(30.0, gt=0)
    """With a latency target, a request that has not started this long after its arrival is refused, with a time to
    retry. A route's models share this time."""
    autoscaler_url: str = Field("", pattern=r"^(http://[^\s/?#@]+/?)?$")
    """The autoscaler's port, such as http://HOST:9001, whose last decision `paceline status` shows. The host must
    resolve to all its replicas, and they must accept the token in `metrics_token_file`. `serve --autoscale` sets it."""
    http_origins: tuple[str, ...] = ()
    """Origins allowed by CORS, such as `https://chat.example`. `*` allows any."""
    unknown_fields: UnknownFields = "auto"
    """Whether an unknown field in an HTTP request is rejected (`refuse`) or ignored with a warning (`warn`). `auto`
    ignores it on the Responses and Messages APIs, unless it resembles a known one, and rejects it elsewhere."""
    response_store: ResponseStoreConfig = ResponseStoreConfig()
    generation_config: bool = True
    """Apply the model's sampling defaults. If false, sampling is untruncated at temperature 1, apart from what
    `verifier.sampling` sets."""
    max_tokens_limit: int | None = Field(None, ge=1)
    """Upper limit and default for a request's max_tokens. A higher value is lowered to it. Null means the remaining
    context length."""
    max_images: int = Field(16, ge=1, le=256)
    """Maximum images per prompt. Beyond it, or beyond three quarters of the free context, those that the model has
    already seen become notes. A request with more new images is refused."""
    default_draft_tokens: int = Field(11, ge=0, le=64)
    """Maximum draft tokens per round (K) if the request sets none. The actual number adapts to measured speed."""
    max_lookup_tokens: int = Field(63, ge=0, le=64)
    """A higher maximum for confident lookups and predicted outputs, if the request sets no K. If only
    `default_draft_tokens` is set, that limits them too."""
    default_drafter: str = ""
    """The drafter for requests that name none. Empty uses the draft worker's default."""
    tool_format: ToolFormatName = ""
    """Tool call format. Empty detects it from the chat template. `json` is Paceline's grammar-constrained format."""
    undeclared_tool_calls: Literal["deliver", "text"] = "deliver"
    """Whether a call in the model's tool-call markers that names an undeclared tool is returned as a call, so that the
    client can correct the model (`deliver`), or as `text`."""
    reasoning_parser: ReasoningParserName = ""
    """Markers that enclose a model's reasoning; `think` is `<think>` and `</think>`. Empty detects them from the chat
    template and the tokenizer."""
    model_tool_format: dict[str, ToolFormatName] = Field({})
    """Overrides `tool_format` by model id, for a router that serves several models."""
    model_reasoning_parser: dict[str, ReasoningParserName] = Field({})
    """Overrides `reasoning_parser` by model id."""
    reasoning_format: Literal["separate", "raw"] = "separate"
    """Whether OpenAI-compatible responses have reasoning in its own field, or leave it in the text (`raw`). A request's
    `reasoning_format` overrides this."""
    draft_deadline_ms: float | None = Field(None, gt=0)
    """Maximum time a round waits for its draft. By default three measured verify steps plus 50 ms. A round in
    which a draft model may prefill on the verifier's processor waits up to five times as long."""
    draft_ahead: Literal["auto", "always", "never"] = "auto"
    """Whether draft models may keep drafting during verification. `auto` allows it unless a draft worker competes with
    the verifier for CPU cores or a GPU. With `always`, rounds never wait for a model that can. Either way, drafting
    ahead stops while plain decoding is faster."""
    heartbeat_timeout_ms: float = Field(5_000.0, gt=0)
    """A verifier that sends nothing, not even a heartbeat, for this long is suspect: its sessions move as soon as
    another verifier has capacity. Opening a session times out after twice this."""
    credit: int = Field(128, ge=1, le=256)
    """Rounds that a verifier may decode ahead of the router while a request waits for no drafts. With 1, every step
    waits for the router."""
    stream_merge_ms: float = Field(30.0, ge=0, le=1_000)
    """While a router serves over 500 rounds per second, it gathers a stream's tokens for up to this long and sends them
    in one write, which saves CPU time. A first token and an ending are never held. With 0, every round has
    its own chunk."""
    cohorts: int = Field(1, ge=0, le=2)
    """Groups of sessions verified in turn. 2 overlaps drafting with verification, which can pay when many requests wait
    for a draft worker's own GPU, as in rejection mode or with a fixed K. 0 means 1."""
    affinity: bool = True
    """Route a session to the verifier that recently computed its prompt prefix, unless that verifier's extra load
    outweighs the saving."""
    affinity_prefixes: int = Field(AFFINITY_PREFIXES, ge=1)
    """Number of prompt prefixes whose verifiers a router remembers. Each takes about 200 bytes."""
    affinity_redis: str = ""
    """Redis or Valkey URL through which routers share prefix locations (redis://, rediss:// or unix://, with any
    credentials). If empty, each router uses only its own history."""
    request_timeout_s: float | None = Field(None, gt=0)
    """Total time limit of requests that set no deadline. Null applies `progress_timeout_s` instead."""
    progress_timeout_s: float = Field(600.0, gt=0)
    """A request without a total time limit ends after this long without progress. Progress is a new token, or a
    verifier's work on its prompt or on the requests ahead of it."""
    keep_alive_s: float = Field(DEFAULT_KEEP_ALIVE_S, ge=0, le=3_600)
    """A stream that has been silent for this long, in the queue or during prefill, gets a keep-alive. 0 sends none.
    With a latency target, the default for HTTP is 5 s more than `queue_timeout_s`, up to 50 s."""
    drain_timeout_s: float = Field(20.0, ge=0)
    """Time that running requests get to finish at shutdown. The rest must be resumed on another router."""
    reconnect_max_s: float = Field(2.0, gt=0)
    """Maximum backoff between attempts to reconnect to a worker."""
    vllm_metrics: VllmNames = "beside"
    """Where metrics are also served under vLLM's names: at /metrics/vllm (`beside`), in /metrics for tools that scrape
    only that path (`within`), or nowhere (`none`)."""
    audit: AuditConfig = AuditConfig()
    content: ContentPolicy = "ids"
    """How the audit log records prompts and completions. With `hashes` they cannot be read or replayed, and the
    Responses API stores none. Traces have words and token ids only with `text`."""
    tenant_content: dict[str, ContentPolicy] = Field({})
    """Per-tenant overrides of `content`."""
    guardrails_file: str = ""
    """YAML file with drafter guardrail rules and canaries, reloaded when it changes."""
    guardrails_state_folder: str = ""
    """Folder that keeps the last valid guardrail rules and their state over a restart. Defaults to one for each rules
    file under `$PACELINE_HOME/guardrails`."""
    learn_folder: str = ""
    """The learner's folder. The router records the traffic of tenants that opted in there, and serves its versions."""
    model_aliases: dict[str, str] = Field({})
    """Further names of models, as `alias: model id`. Responses and usage records name the model id. An alias with an
    empty id is not listed, and counts as naming no model."""
    routes_file: str = ""
    """YAML file that maps aliases to models and fallbacks, reloaded when it changes."""
    routes_state_folder: str = ""
    """Folder that keeps the last valid routes over a restart. Defaults to one for each routes file under
    `$PACELINE_HOME/routes`."""
    budget_state_folder: str = ""
    """Local folder that keeps the usage of tenants with budgets over a restart. Defaults to one for each keys file
    under `$PACELINE_HOME/budgets`."""
    budget_timeout_s: float = Field(1.0, gt=0)
    """Maximum wait for the state folder or `state_redis`. After it, `budget_on_store_error` applies."""
    budget_on_store_error: Literal["allow", "refuse"] = "allow"
    """While `state_redis` is unavailable, or the state folder if there is none, requests of tenants with budgets
    proceed on the usage that this router knows (`allow`) or get a retryable 503 (`refuse`)."""
    budget_namespace: str = ""
    """Name under which budget usage is kept in Redis. Clusters that have the same one share their budgets. Defaults to
    the variable PACELINE_BUDGET_NAMESPACE, which the Helm chart sets for each release, or else to `registry.name`."""
    rate_limit_timeout_s: float = Field(0.2, gt=0)
    """Maximum wait for `state_redis` to count a request. After it, each router counts alone until Redis responds."""
    previous_cluster_token_file: str = ""
    """File with the cluster token that is being replaced, to carry over the guardrail state and routes that it signed
    in Redis. It authenticates no calls."""

    @model_validator(mode="before")
    @classmethod
    def _limit_lookups_by_explicit_k(cls, values: object) -> object:
        if isinstance(values, dict) and "default_draft_tokens" in values:
            return {"max_lookup_tokens": 0} | values
        return values

    def content_of(self, tenant: str) -> ContentPolicy:
        return self.tenant_content.get(tenant, self.content)

    @property
    def has_latency_target(self) -> bool:
        return self.target_ttft_ms is not None or self.target_itl_ms is not None

    @property
    def http_keep_alive_s(self) -> float:
        """A keep-alive sends the status 200, after which a held request could not be refused with `Retry-After`."""
        if not self.has_latency_target or self.keep_alive_s != DEFAULT_KEEP_ALIVE_S:
            return self.keep_alive_s
        return max(self.keep_alive_s, min(self.queue_timeout_s + 5, MAX_DEFAULT_SILENCE_S))

    @property
    def late_refusal_warning(self) -> str:
        """Why a queued HTTP stream could be refused without the status 429, or an empty string."""
        if not (self.has_latency_target and 0 < self.http_keep_alive_s < self.queue_timeout_s + _REFUSAL_DELAY_S):
            return ""
        return (
            f"a stream that is queued for {self.http_keep_alive_s:g} s gets a keep-alive, so its refusal is an error "
            f"event and not status 429; lower router.queue_timeout_s ({self.queue_timeout_s:g}), "
            "or set a longer router.keep_alive_s if your proxies allow it"
        )
