"""Configuration shared by several services."""

from typing import Literal

from pydantic import Field, field_validator

from paceline.common.config.base import StrictConfig

WEIGHTS = ("int8", "int4", "w8a8")
"""Supported weight quantisation schemes."""
WEIGHT_CACHE_BYTES = 64 << 30
JAEGER_URL_PATTERN = r"^(https?://[^\s/?#@]+(/[^\s?#]*)?)?$"


class Telemetry(StrictConfig):
    """Tracing and metrics."""

    otlp_endpoint: str = Field("", pattern=r"^(https?://[^\s/]+(/\S*)?)?$")
    """OTLP endpoint, such as http://127.0.0.1:4317 (https:// for TLS). If empty, the `OTEL_*` variables
    apply, and without them nothing is exported."""
    otlp_protocol: Literal["grpc", "http"] | None = None
    """OTLP transport. `http` is HTTP/protobuf, usually on port 4318; /v1/traces is appended to the endpoint. By default
    `grpc` for `otlp_endpoint`, and otherwise OTEL_EXPORTER_OTLP_PROTOCOL."""
    otlp_headers: dict[str, str] = Field({})
    """Headers sent with every export, such as {authorization: "Bearer ${TOKEN}"}."""
    otlp_ca_file: str = ""
    """CA bundle for verifying the collector. Defaults to the standard trust roots."""
    level: Literal["off", "request", "phase", "round", "step"] = "phase"
    """Trace detail, which the router decides: `request` is one span per request, `phase` adds its waits, prefill and
    stretches of decoding with every token's model, `round` adds a span per round, and `step` the workers' spans."""
    slow_s: float = Field(30.0, gt=0)
    """Requests slower than this are traced even if not sampled, as are failed, lossy, resumed and drifted ones."""
    sample_ratio: float | None = Field(None, ge=0, le=1)
    """Fraction of requests without a trace context that a router traces. Workers follow the router's decision. By
    default OTEL_TRACES_SAMPLER applies, and without it every request is traced."""
    jaeger_url: str = Field("", pattern=JAEGER_URL_PATTERN)
    """Address of Jaeger's UI as browsers reach it, such as http://127.0.0.1:16686. The chat page then links each traced
    response to its trace. Every API key can read it, so it cannot contain credentials."""
    metrics: bool = True
    """Serve Prometheus metrics at GET /metrics, on a router's HTTP port and on a worker's admin port."""

    @field_validator("level", mode="before")
    @classmethod
    def _accept_unquoted_off(cls, level: object) -> object:
        return "off" if level is False else level  # YAML parses an unquoted off as false


class EngineConfig(StrictConfig):
    """A model and its execution settings."""

    never_blank = ("kv_max_bytes",)

    model: str = "demo"
    """A Hugging Face id, a folder, a GGUF file, `demo`, any of these with `@layers=N`, or `fake[:options]`."""
    model_id: str = ""
    """Model name that tokens are attributed to. By default derived from `model`."""
    dtype: str = Field("bfloat16", pattern="^(float32|bfloat16|float16)$")
    """Data type of activations, the KV cache and unquantised weights."""
    weights: str = Field("", pattern=f"^({'|'.join(WEIGHTS)})?$")
    """Quantise linear layers at load time: int8 is weight-only; w8a8 and int4 also round activations to int8, in
    groups of 32. The result counts as a different model and gets its own name. It saves memory and time only on a CPU;
    on a GPU use the vLLM engine's `--quantization`."""
    weight_cache_bytes: int = Field(WEIGHT_CACHE_BYTES, ge=0)
    """Disk space for packed weights in `$PACELINE_HOME/packed`, which make later starts on a CPU fast. The least
    recently used models are evicted. 0 disables the cache."""
    context_length: int | None = Field(None, ge=16)
    """Maximum tokens in a prompt and its response. By default the model's maximum, or the original context of a
    LongRoPE model (Phi), beyond which all requests use its long-context frequencies. Memory may shorten the default,
    but a verifier refuses to start if a length that is set here does not fit."""
    device: str = "cpu"
    """cpu, cuda or cuda:N. On a GPU the native engine is a slow reference implementation."""
    threads: int | None = Field(None, ge=1, le=512)
    """CPU threads per step. By default the physical cores within the CPU quota, or fewer for a small model.
    It can change the rounding, and so the numerics class, of a model that runs partly in torch."""
    kv_tokens: int | None = Field(None, ge=16)
    """KV cache capacity in tokens, for all sessions together. By default what fits in memory, up to 65,536.
    On a CPU, 32 threads double that limit and 48 triple it, unless the model's context exceeds 65,536."""
    kv_memory_fraction: float | None = Field(None, gt=0, le=1)
    """The KV cache's share of the memory left after weights and other caches. By default 0.5 on a CPU and 0.8 on a
    GPU. With `kv_tokens`, it limits only sliding windows and recurrent states."""
    kv_max_bytes: int | None = Field(None, ge=1)
    """An upper limit on the KV cache, with its sliding windows and recurrent states; `kv_tokens` overrides it as far as
    one request needs. `paceline serve` sets it to divide memory among its workers."""
    deterministic: bool = True
    """Use batch-invariant computation. If false, matmul shapes follow the batch size, so near-ties between tokens can
    resolve differently. Part of the numerics class."""
    numerics: Literal["auto", "amx", "native", "portable"] = "auto"
    """`portable` is bitwise identical on every CPU that has kernels. `native` is faster on CPUs with bfloat16
    instructions, and `amx` uses the tiles of Xeons. `auto` tries `amx`, then `native`, then `portable`.
    Part of the numerics class."""
    row_tile: int | None = Field(None, ge=1, le=256)
    """Rows per matmul tile. The default depends on the device. Part of the numerics class."""


class Tls(StrictConfig):
    """PEM files for TLS, reloaded when they change."""

    cert_file: str = ""
    """Certificate chain. Empty disables TLS."""
    key_file: str = ""
    """Private key of the certificate."""
    ca_file: str = ""
    """CA bundle. Peers must present a certificate signed by one of these CAs."""


class ClusterTls(Tls):
    """Mutual TLS between the services."""

    domain: str = "paceline.internal"
    """A certificate declares its role with the DNS name ROLE.DOMAIN, where ROLE is router, verifier, draft or admin."""


class RedisRegistry(StrictConfig):
    """Worker discovery through Redis."""

    redis: str = ""
    """Redis or Valkey URL for heartbeats (redis://, rediss:// or unix://, with any credentials). Empty disables it."""
    name: str = "default"
    """Cluster name, which separates clusters that share a Redis server."""


class ServiceConfig(StrictConfig):
    """Settings common to routers and workers."""

    cluster_token_file: str = ""
    """File with the token (16 characters or more) that authenticates calls to workers. Defaults to the variable
    PACELINE_CLUSTER_TOKEN. Without a token or `tls`, workers must be on loopback."""
    tls: ClusterTls = ClusterTls()
    insecure: bool = False
    """Allow non-loopback traffic without a token, certificates or API keys, for example inside a service mesh."""
    metrics_token_file: str = ""
    """File with a bearer token valid only for GET /metrics. Routers also accept admin API keys, and workers the cluster
    token. If unset, a worker on loopback serves metrics without authentication."""
    health_port: int | None = Field(None, ge=1, le=65535)
    """Extra plaintext port that serves only grpc.health.v1, for probes. The service `liveness` is healthy while the
    process runs, the unnamed service while it accepts sessions, and a router's `readiness` while it should get
    traffic. Disabled by default."""
    telemetry: Telemetry = Telemetry()


class WorkerConfig(ServiceConfig):
    """Settings common to draft workers and verifiers."""

    host: str = "127.0.0.1"
    """Address to listen on."""
    port: int = Field(0, ge=0, le=65535)
    """Port to listen on. 0 picks a free port."""
    advertise_host: str = ""
    """Address published to routers in the registry. Defaults to `host`, or the hostname if `host` is a wildcard."""
    registry: RedisRegistry = RedisRegistry()
    max_sessions: int = Field(256, ge=1)
    """Maximum number of open sessions. Further ones are rejected."""
    max_queue: int = Field(1024, ge=1)
    """Maximum number of queued rounds, from all routers. Further ones are rejected."""
    session_ttl_s: float = Field(300.0, gt=0)
    """Idle time after which a session is released."""
    drain_timeout_s: float = Field(25.0, ge=0)
    """Maximum wait at shutdown for sessions to migrate to other workers. Kubernetes kills a pod after 30 s."""
    admin_host: str = "127.0.0.1"
    """Address of the admin port."""
    admin_port: int | None = Field(None, ge=0, le=65535)
    """HTTP port for GET /healthz, /readyz and /metrics, and POST /admin/drain (needs the cluster token). 0 picks a free
    port. Disabled by default."""

    @property
    def exposes_metrics(self) -> bool:
        """Whether metrics are enabled and have a port to be scraped from."""
        return self.telemetry.metrics and self.admin_port is not None
