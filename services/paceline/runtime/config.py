"""Configuration of every service: closed models, units in names, unknown keys and malformed values fail at start-up.

A service takes ``--config FILE`` (YAML) and ``--set key=value`` overrides; both go through ``load``. In either,
``${NAME}`` stands for a variable of the environment, so that neither need hold a password.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, TypeVar, get_args

from pydantic import BaseModel, ConfigDict, Field, ValidationError, field_validator
from pydantic_core import ErrorDetails

from paceline.nouns.errors import InvalidRequest
from paceline.nouns.requests import ContentPolicy
from paceline.runtime.strict_yaml import YamlError, load_yaml

_DEEPEST = 4  # of fields within groups and lists


class Closed(BaseModel):
    """A frozen model that refuses unknown fields."""

    model_config = ConfigDict(extra="forbid", frozen=True, use_attribute_docstrings=True, allow_inf_nan=False)


class Telemetry(Closed):
    """Where spans go, and whether metrics are counted."""

    otlp_endpoint: str = Field("", pattern=r"^(https?://[^\s/]+(/\S*)?)?$")
    """OTLP endpoint, such as http://127.0.0.1:4317 (https:// for TLS); empty sends nothing."""
    otlp_protocol: Literal["grpc", "http"] = "grpc"
    """`http` is HTTP/protobuf, usually at port 4318; /v1/traces is added to the endpoint."""
    otlp_headers: dict[str, str] = Field({})
    """Sent along, as {authorization: "Bearer ${TOKEN}"}."""
    otlp_ca_file: str = ""
    """The collector's authority; by default the usual ones."""
    level: Literal["off", "request", "round", "step"] = "step"
    """A router's spans: one for a request; one for each round too, with its tokens; and those of workers below them."""
    slow_s: float = Field(30.0, gt=0)
    """A request that takes longer is traced though it wasn't sampled, as are failed, lossy, resumed and drifted
    ones."""
    sample_ratio: float = Field(1.0, ge=0, le=1)
    """Share of requests a router traces when the caller brings no trace context; workers follow it."""
    metrics: bool = True
    """Whether GET /metrics tells what is going on, in Prometheus' format: at a router's HTTP port and at the admin port
    of a worker."""

    @field_validator("level", mode="before")
    @classmethod
    def _off(cls, level: object) -> object:
        return "off" if level is False else level  # as YAML reads it


WEIGHTS = ("int8", "int4", "w8a8")
"""Schemes weights can be quantised by."""


class EngineConfig(Closed):
    """A model and how it runs."""

    model: str = "demo"
    """A Hugging Face id, a folder, a GGUF file, `demo`, any of these with `@layers=N`, or `fake[:options]`."""
    model_id: str = ""
    """The name tokens are attributed to; by default derived from the model."""
    dtype: str = Field("bfloat16", pattern="^(float32|bfloat16|float16)$")
    """Type of activations and KV state, and of weights that are not quantised."""
    weights: str = Field("", pattern=f"^({'|'.join(WEIGHTS)})?$")
    """int8 or int4 quantises the weights of linear layers when they are loaded, w8a8 their inputs too, to int8; another
    model, by another name."""
    device: str = "cpu"
    """cpu, cuda or cuda:N."""
    threads: int | None = Field(None, ge=1, le=512)
    """CPU threads of a step; by default all cores. Part of the numerics class."""
    kv_tokens: int | None = Field(None, ge=16)
    """KV cache capacity in tokens, for all sessions together. By default what fits in memory, up to 65,536."""
    kv_memory_fraction: float | None = Field(None, gt=0, le=1)
    """Without `kv_tokens`: the KV cache's share of the memory left after weights and other caches. By default 0.5 on a
    CPU and 0.8 on a GPU."""
    kv_max_bytes: int | None = Field(None, ge=1)
    """Without `kv_tokens`: an upper limit on the KV cache. `paceline up` sets it to divide memory among its workers."""
    deterministic: bool = True
    """Whether a row's bits are the same whatever is computed beside it. Without it, products take whatever number of
    rows comes, and a near-tie may fall either way. Part of the numerics class."""
    numerics: Literal["auto", "native", "portable"] = "auto"
    """Whose bits: portable ones are the same on every processor with kernels, native ones faster where it multiplies
    bfloat16 itself. auto is native there, portable elsewhere. Part of the numerics class."""
    row_tile: int | None = Field(None, ge=1, le=256)
    """Rows of every matrix product; by default what suits the device. Part of the numerics class."""


class Tls(Closed):
    """PEM files, which are read again when they change."""

    cert_file: str = ""
    """The certificate, with its chain; empty for plain text."""
    key_file: str = ""
    """Its key."""
    ca_file: str = ""
    """Authorities, of which the other side must have a certificate."""


class ClusterTls(Tls):
    """Mutual TLS between the services."""

    domain: str = "paceline.internal"
    """A certificate's role is a DNS name in it: router, verifier, draft or admin, a dot, and this."""


class RedisRegistry(Closed):
    """Where workers announce themselves to routers."""

    redis: str = ""
    """Redis or Valkey for heartbeats: redis://, rediss:// or unix://, with user and password; empty for none."""
    name: str = "default"
    """Tells clusters apart that share a server."""


class RouterRegistry(RedisRegistry):
    """Where a router finds workers, beside those it is given."""

    selector: str = ""
    """Instead of Redis: labels of the workers' Kubernetes Services, in the router's namespace."""


class Service(Closed):
    """What routers and workers share."""

    cluster_token_file: str = ""
    """File with the token that calls to workers bring, of 16 characters or more; by default the variable
    PACELINE_CLUSTER_TOKEN. With neither that nor `tls`, workers must be on loopback."""
    tls: ClusterTls = ClusterTls()
    insecure: bool = False
    """Listen and call beyond loopback without token, certificates or API keys: where a mesh keeps strangers out."""
    metrics_token_file: str = ""
    """File with a bearer token that opens GET /metrics and nothing else. Admins' API keys open a router's too, and the
    cluster's token a worker's. Without this one, a worker's are open to all on loopback."""
    health_port: int | None = Field(None, ge=1, le=65535)
    """Port for probes, beside the gRPC port: grpc.health.v1 in plain text and nothing else. The service `liveness`
    serves while the process does, the unnamed one while it takes sessions. By default there is none."""
    telemetry: Telemetry = Telemetry()


class Worker(Service):
    """What draft workers and target verifiers share."""

    host: str = "127.0.0.1"
    """Address to listen on."""
    port: int = Field(0, ge=0, le=65535)
    """Port to listen on; 0 takes a free one."""
    advertise_host: str = ""
    """By which routers reach it, for the registry; by default `host`, or the machine's name if that is any."""
    registry: RedisRegistry = RedisRegistry()
    max_sessions: int = Field(256, ge=1)
    """Sessions open at once; further ones are refused."""
    max_queue: int = Field(1024, ge=1)
    """Rounds waiting at once, of all routers; further ones are refused."""
    session_ttl_s: float = Field(300.0, gt=0)
    """A session nobody asked about for this long is released."""
    leave_s: float = Field(25.0, ge=0)
    """Told to stop, it ends once other workers have its sessions, or after this long; Kubernetes kills after 30 s."""
    admin_host: str = "127.0.0.1"
    """Address of the admin port."""
    admin_port: int | None = Field(None, ge=0, le=65535)
    """HTTP port for whoever runs it: GET /healthz, /readyz and /metrics; POST /admin/drain, with the cluster's token.
    0 takes a free one; by default there is none."""

    @property
    def tells_metrics(self) -> bool:
        """Whether somebody could ask for them."""
        return self.telemetry.metrics and self.admin_port is not None


class CaptureConfig(Closed):
    """Hidden states kept of what a target serves, as target caches to train drafters on."""

    folder: str = ""
    """Folder of the caches, one after another; empty keeps nothing."""
    tenants: tuple[str, ...] = ()
    """Tenants whose sessions may be kept; `*` is everybody."""
    share: float = Field(1.0, gt=0, le=1)
    """Share of their sessions that is kept."""
    retention_bytes: int = Field(10 << 30, ge=1 << 20)
    """Size of the folder, at most; the oldest cache goes when it is full."""
    memory_bytes: int = Field(256 << 20, ge=1 << 20)
    """Hidden states of sessions under way, and again of those that wait to be written; beyond it they are dropped."""
    layers: tuple[int, ...] = ()
    """Layers kept beside the last hidden states, -1 for the embedding; by default five, spread as DeepSpec does."""


class CacheConfig(Closed):
    """Computed prefixes kept beyond the engine's own KV state, so that they are read instead of computed again."""

    memory_bytes: int = Field(1 << 30, ge=0)
    """In this process's memory, at most; 0 keeps nothing anywhere."""
    tenant_bytes: int | None = Field(None, ge=1)
    """Of that, a tenant's at most: beyond it, what it used longest ago makes room. Null for no bound of its own."""
    redis: str = ""
    """In Redis or Valkey, which verifiers may share: redis://, rediss:// or unix://, with user and password; empty for
    none. The server says how much, by its maxmemory."""
    redis_budget_ms: float = Field(200.0, gt=0)
    """What takes longer is given up, and computed."""
    folder: str = ""
    """A folder for them, which verifiers may share; empty for none."""
    more_folders: tuple[str, ...] = ()
    """Folders on other disks; blocks are spread over all of them."""
    folder_bytes: int = Field(16 << 30, ge=1 << 26)
    """Size of each folder, at most."""
    ttl_s: float | None = Field(None, gt=0, le=1e9)
    """A block is served from Redis and folders for this long after it was written; null until its room is needed."""
    write: Literal["selective", "through", "back"] = "selective"
    """What goes to Redis and the folder: what was used a second time, everything, or what memory has no room for any
    more (then a process that ends takes along what it has)."""


class VerifierConfig(Worker):
    """A target verifier."""

    engine: EngineConfig = EngineConfig()
    step_tokens: int = Field(256, ge=2)
    """Tokens of one step at most; longer prompts are prefilled in chunks."""
    answer_gap_ms: float = Field(0.0, ge=0)
    """How long answers under way may wait for their next tokens while prompts are computed, about: prompts are cut up
    for it. 0 is three times what they wait without prompts."""
    projectors: tuple[str, ...] = ()
    """Folders of hidden-state drafters whose context features are kept, so that draft workers may ask for them."""
    share_prefixes: bool = True
    """Whether sessions of a tenant start on what others computed of the same tokens; benches of prefill want it off."""
    max_draft_tokens: int = Field(32, ge=0, le=64)
    """Draft tokens of one round that are verified at most."""
    capture: CaptureConfig = CaptureConfig()
    cache: CacheConfig = CacheConfig()

    @property
    def host_cache_bytes(self) -> int:
        """Host memory that the prefix cache and both capture buffers may grow to."""
        return self.cache.memory_bytes + (2 * self.capture.memory_bytes if self.capture.folder else 0)


class HiddenDrafterConfig(Closed):
    """A hidden-state drafter: `dspark`, `dflash` or `eagle3`, whichever its folder says."""

    checkpoint: str = ""
    """Its folder, with config.json and model.safetensors."""
    target: str = ""
    """The model it was trained for, whose embedding and head it borrows; by default what its config.json says."""
    dtype: str = Field("bfloat16", pattern="^(float32|bfloat16)$")
    """Type of weights and contexts."""
    device: str = "cpu"
    """cpu, cuda or cuda:N."""
    threads: int | None = Field(None, ge=1, le=512)
    """CPU threads of a pass; by default all cores. One setting for the process: the draft model's wins."""
    context_tokens: int = Field(65536, ge=256)
    """Context positions held for all sessions together; the least recently drafted for are forgotten first."""
    wait_ms: float = Field(10.0, gt=0)
    """A question waits for its last features at most this long, or a quarter of its deadline, then goes without."""


class ContinuationConfig(Closed):
    """Earlier answers, as the drafter `continuation` keeps them."""

    tokens: int = Field(262_144, ge=1024)
    """Held for each tenant, at 8 bytes each; the oldest answers go first."""
    tenants: int = Field(32, ge=1)
    """Whose answers are held at once; the one heard of least recently goes first."""
    ttl_s: float = Field(86_400.0, gt=0)
    """An answer is held for this long."""
    without: tuple[str, ...] = ()
    """Tenants whose answers are neither kept nor drafted from."""
    redis: str = ""
    """Redis or Valkey through which draft workers tell each other answers: redis://, rediss:// or unix://, with user
    and password; empty for none."""
    redis_budget_ms: float = Field(100.0, gt=0)
    """What takes longer is given up."""


class DraftConfig(Worker):
    """A draft worker."""

    engine: EngineConfig | None = EngineConfig(model="demo@layers=6")
    """The draft model of the `model` drafter; null runs without one."""
    drafters: tuple[str, ...] | None = None
    """Drafters offered. By default `ngram`, `continuation`, `model` if there is an `engine`, the drafter in
    `hidden.checkpoint` if there is one, and `auto`, which chooses between lookups and a model in every round."""
    default_drafter: str = ""
    """The drafter for requests that name none. By default the only one offered, or `auto` if there are several."""
    auto_model: Literal["", "model", "dspark", "dflash", "eagle3"] = ""
    """The model-based drafter that `auto` uses if there are two; by default the hidden-state drafter."""
    auto_weights: bool = True
    """Quantise a bfloat16 draft model (unless `engine.weights` is set), DSpark or DFlash drafter to int8 on a CPU. It
    keeps its model id, and the output does not change."""
    hidden: HiddenDrafterConfig = HiddenDrafterConfig()
    """What the drafters `dspark`, `dflash` and `eagle3` need."""
    max_draft_tokens: int = Field(32, ge=1, le=64)
    """K at most."""
    ngram_min: int = Field(2, ge=1)
    """Shortest suffix the ngram drafter matches."""
    ngram_max: int = Field(5, ge=1)
    """Longest suffix the ngram drafter matches."""
    continuation: ContinuationConfig = ContinuationConfig()
    """What is kept of earlier answers."""

    @property
    def host_cache_bytes(self) -> int:
        """Host memory that earlier answers may grow to."""
        return 8 * self.continuation.tokens * self.continuation.tenants

    @property
    def loaded_engine(self) -> EngineConfig | None:
        """``engine``, unless the `model` drafter is not offered."""
        return self.engine if self.drafters is None or "model" in self.drafters else None


class AuditConfig(Closed):
    """A record of every token and of every failure, whatever is sampled."""

    folder: str = ""
    """Of the log, which routers may share; empty for none."""
    anchors: str = ""
    """Folder for the heads of its chains, out of reach of who could change the log; by default one within it."""
    on_trouble: Literal["degrade", "block"] = "degrade"
    """While it can't be written, answers go on and are marked as unaudited; or they wait, up to their deadline."""
    wait_ms: float = Field(1000.0, gt=0)
    """With `degrade`: a token waits for its record at most this long."""
    fsync_s: float = Field(1.0, gt=0)
    """How much a power cut can take, and a cut-off tail hide."""
    file_bytes: int = Field(64 << 20, ge=1024)
    """A file of this size, or a day old, is sealed and compressed."""
    retention_days: float = Field(190.0, gt=0)
    """Older files are removed."""
    retention_bytes: int | None = Field(None, ge=1)
    """So are the oldest beyond about this size; null for no such bound."""


VllmNames = Literal["beside", "within", "none"]


class RouterConfig(Service):
    """A router, and the front door it stands behind."""

    verifiers: tuple[str, ...] = ()
    """Addresses of target verifiers, host:port."""
    drafts: tuple[str, ...] = ()
    """Addresses of draft workers, host:port."""
    registry: RouterRegistry = RouterRegistry()
    ingress_tls: Tls = Tls()
    """Of both ingresses. With a `ca_file`, clients need certificates."""
    http_host: str = "127.0.0.1"
    """Address of the OpenAI-compatible HTTP ingress."""
    http_port: int = Field(8000, ge=0, le=65535)
    """Port of the OpenAI-compatible HTTP ingress."""
    http_names: tuple[str, ...] = ()
    """Names it is called by (`Host`), beside addresses and localhost; `*` is any, and the default but on loopback."""
    grpc_host: str = "127.0.0.1"
    """Address of the gRPC ingress."""
    grpc_port: int = Field(9000, ge=0, le=65535)
    """Port of the gRPC ingress."""
    replicas: int = Field(1, ge=1, le=64)
    """Router processes."""
    start_timeout_s: float = Field(120.0, gt=0)
    """From its start to a first target verifier that answers; it doesn't listen before."""
    api_keys_file: str = ""
    """YAML file, key -> tenant. Empty lets everyone in, which is refused unless both ingresses are on loopback."""
    max_sessions: int = Field(256, ge=1)
    """Answers under way at once, per router. Tenants share them fairly, as far as verifiers have KV space."""
    max_waiting: int = Field(256, ge=0)
    """Requests waiting to be admitted, per router; further ones get RESOURCE_EXHAUSTED at once. Tenants share them by
    weight; while the queue of one that was alone runs down, up to twice as many wait."""
    tenant_max_sessions: int | None = Field(None, ge=1)
    """Of these answers, a tenant's at most, where the keys file doesn't say; null for no bound of its own."""
    tenant_max_waiting: int | None = Field(None, ge=0)
    """Of these requests, a tenant's at most, where the keys file doesn't say; null for no bound of its own."""
    http_origins: tuple[str, ...] = ()
    """Origins whose pages may call the HTTP ingress from a browser (CORS), as `https://chat.example`; `*` is any."""
    unknown_fields: Literal["refuse", "warn"] = "refuse"
    """HTTP fields that no API documented here has: refused by name, or left out with a warning in the log."""
    generation_config: bool = True
    """What a request leaves open is sampled as the model's generation_config.json recommends; else nothing is cut."""
    max_tokens_limit: int | None = Field(None, ge=1)
    """Most tokens a request may ask for; null for as many as the context has room for. Also the default."""
    default_draft_tokens: int = Field(11, ge=0, le=64)
    """K at most when the request names none; how many pay is measured."""
    default_drafter: str = ""
    """The drafter when the request names none; empty leaves it to the draft worker."""
    tool_format: Literal["", "deepseek", "hermes", "json", "llama", "mistral"] = ""
    """How models write calls of tools; empty goes by each one's chat template. `json` is ours, held to a grammar."""
    draft_deadline_ms: float | None = Field(None, gt=0)
    """How long a round waits for its draft at most. By default three measured verify steps plus 50 ms."""
    silence_ms: float = Field(5_000.0, gt=0)
    """A verdict later than this counts as a lost verifier."""
    cohorts: int = Field(0, ge=0, le=2)
    """Sets of sessions verified in turn: 1 is lockstep, 2 overlaps; 0 chooses from measured times."""
    affinity: bool = True
    """Whether sessions go where their prompt's beginning was computed lately, unless that verifier is busier by more
    than it is worth."""
    affinity_redis: str = ""
    """Redis or Valkey in which routers note for each other where prompts went: redis://, rediss:// or unix://, with
    user and password. Empty: each goes by its own history."""
    request_timeout_s: float = Field(600.0, gt=0)
    """Deadline of a request that brings none."""
    leave_s: float = Field(20.0, ge=0)
    """Told to stop, it lets answers under way come to their end for so long; the others have to go on elsewhere."""
    reconnect_max_s: float = Field(2.0, gt=0)
    """Longest pause between attempts to reach a lost worker."""
    vllm_metrics: VllmNames = "beside"
    """vLLM's names for the same metrics: `beside` ours, at /metrics/vllm; `within` /metrics, for planners that look
    nowhere else; or `none`."""
    audit: AuditConfig = AuditConfig()
    content: ContentPolicy = "ids"
    """What audit log and traces keep of prompts and answers. With `hashes` nothing can be read or replayed."""
    tenant_content: dict[str, ContentPolicy] = Field({})
    """The same for tenants that differ."""
    guardrails_file: str = ""
    """YAML file of rules on drafters, and of canaries; it is read again when it changes."""


ConfigT = TypeVar("ConfigT", bound=Closed)


def parse(kind: type[ConfigT], values: Mapping[str, Any], *, source: str = "configuration") -> ConfigT:
    """Validate values.

    Raises:
        InvalidRequest: naming the first wrong field, what was expected and what came.
    """
    try:
        return kind.model_validate(values)
    except ValidationError as error:
        first = error.errors()[0]
        field = ".".join(str(part) for part in first["loc"]) or source
        hint = f"in {source}"
        if first["type"] == "extra_forbidden":
            names = ", ".join(sorted(_group(kind, first["loc"]).model_fields))
            raise InvalidRequest(field, expected=f"a known field ({names})", got=field, hint=hint) from error
        if first["type"] == "missing":
            raise InvalidRequest(field, expected="a value", got=None, hint=hint) from error
        raise InvalidRequest(field, expected=_expected(first), got=first["input"], hint=hint) from error


_KINDS = {
    "int": "a whole number", "float": "a number", "finite": "a number", "decimal": "a number", "bool": "true or false",
    "string": "text", "tuple": "a list", "list": "a list", "dict": "a group of fields", "model": "a group of fields",
}  # fmt: skip
_BOUNDS = {"greater_than_equal": ("ge", "{} or more"), "greater_than": ("gt", "more than {}"),
           "less_than_equal": ("le", "{} at most"), "less_than": ("lt", "less than {}")}  # fmt: skip


def _expected(error: ErrorDetails) -> str:
    """What a field takes, in our words instead of pydantic's."""
    kind, context = error["type"], error.get("ctx", {})
    if kind in _BOUNDS:
        bound, words = _BOUNDS[kind]
        return words.format(f"{context[bound]:g}")
    if kind == "string_pattern_mismatch":
        alternatives = re.fullmatch(r"\^\(([\w|]+)\)(\??)\$", context["pattern"])
        if alternatives is None:
            return f"text of the form {context['pattern']}"
        return " or ".join([*alternatives[1].split("|"), *(["nothing"] if alternatives[2] else [])])
    if kind == "literal_error":
        return str(context["expected"])
    return _KINDS.get(kind.partition("_")[0]) or error["msg"].removeprefix("Input should be ").removeprefix(
        "Value error, "
    )


def load(kind: type[ConfigT], path: str | None, overrides: Sequence[str] = (), *, option: str = "--config") -> ConfigT:
    """Read a YAML file (none: defaults) and apply ``dotted.key=yaml-value`` overrides; errors call it ``option``.

    Raises:
        InvalidRequest: the file is missing or broken, or a field is wrong.
    """
    values = _read(path, option) if path else {}
    for override in overrides:
        key, separator, text = override.partition("=")
        if not separator or not key:
            raise InvalidRequest("--set", expected="KEY=VALUE", got=override)
        assign(values, key.split("."), _override(override, text))
    return parse(kind, expanded(values), source=path or "the command line")


def expanded(values: Mapping[str, Any], environment: Mapping[str, str] = os.environ) -> dict[str, Any]:
    """With every ``${NAME}`` in a text replaced. Raises InvalidRequest for a variable that isn't set."""

    def expand(value: Any, path: tuple[str, ...]) -> Any:
        if len(path) > _DEEPEST:  # YAML can hold itself
            return value
        if isinstance(value, Mapping):
            return {key: expand(each, (*path, str(key))) for key, each in value.items()}
        if isinstance(value, list):
            return [expand(each, (*path, str(index))) for index, each in enumerate(value)]
        try:
            return re.sub(r"\$\{(\w+)\}", lambda name: environment[name[1]], value) if isinstance(value, str) else value
        except KeyError as error:
            raise InvalidRequest(".".join(path), expected="a variable that is set", got=error.args[0]) from None

    return dict(expand(values, ()))


def field_help(kind: type[Closed]) -> str:
    """Every field of a configuration, one a line: dotted name, what it is, default."""
    return "\n".join(_field_lines(kind(), ""))


def _field_lines(defaults: Closed, prefix: str) -> Iterator[str]:
    for name, field in type(defaults).model_fields.items():
        default = getattr(defaults, name)
        if isinstance(default, Closed):
            yield f"  {prefix}{name}  {field.description or 'a group of fields'}"
            yield from _field_lines(default, f"{prefix}{name}.")
        else:
            yield f"  {prefix}{name}  {' '.join((field.description or '').split())} [{json.dumps(default)}]"


def _group(group: type[Closed], location: Sequence[int | str]) -> type[Closed]:
    """The group of fields that a field, known or not, belongs to; it may stand in a list, or be optional."""
    for part in location[:-1]:
        if part in group.model_fields:
            annotation = group.model_fields[str(part)].annotation
            kinds = (each for each in (annotation, *get_args(annotation)) if isinstance(each, type))
            group = next((each for each in kinds if issubclass(each, Closed)), group)
    return group


def _override(override: str, text: str) -> object:
    try:
        return load_yaml(text)
    except YamlError as error:
        raise InvalidRequest(
            "--set", expected="KEY=VALUE with a YAML value", got=override.partition("=")[0], hint=str(error)
        ) from error


def _read(path: str, option: str) -> dict[str, Any]:
    try:
        values = load_yaml(Path(path).read_text(encoding="utf-8"))
    except (OSError, UnicodeDecodeError) as error:
        raise InvalidRequest(option, expected="a readable YAML file", got=path, hint=str(error)) from error
    except YamlError as error:
        raise InvalidRequest(option, expected="valid YAML", got=path, hint=str(error)) from error
    if values is None:
        return {}
    if not isinstance(values, dict):
        raise InvalidRequest(option, expected="a YAML mapping", got=type(values).__name__, hint=f"in {path}")
    return values


def assign(values: dict[str, Any], keys: list[str], value: object) -> None:
    """Set a field within its groups. Raises InvalidRequest if one of these is none."""
    for key in keys[:-1]:
        inner = values.setdefault(key, {})
        if not isinstance(inner, dict):
            raise InvalidRequest("--set", expected=f"{key} to be a group of fields", got=inner)
        values = inner
    values[keys[-1]] = value
