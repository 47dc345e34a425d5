"""The Helm chart's values, from which ``values.yaml``, ``values.schema.json`` and the chart's README are generated.

Each ``config`` is the service's own schema, so Helm rejects a misspelt setting before a pod starts.
"""

import json
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any, Literal

from paceline.autoscaler.kubernetes.settings import AutoscalerConfig
from paceline.common.config.base import StrictConfig
from paceline.common.config.common import JAEGER_URL_PATTERN
from paceline.common.config.draft import DraftConfig
from paceline.common.config.learner import LearnerConfig
from paceline.common.config.router import RouterConfig
from paceline.common.config.verifier import VerifierConfig
from paceline.router.routes.schema import RoutesConfig
from paceline.speculation.guardrails.rules import FORMAT_VERSION, RuleBook
from pydantic import ConfigDict, Field
from pydantic.alias_generators import to_camel

Native = dict[str, Any]  # a Kubernetes object, validated by the API server
PoolName = Annotated[str, Field(pattern=r"^[a-z0-9]([a-z0-9-]{0,14}[a-z0-9])?$")]
Digest = Annotated[str, Field(pattern=r"^(sha256:[0-9a-f]{64})?$")]
Pinned = Annotated[str, Field(json_schema_extra={"not": {"pattern": "(^|:)latest"}})]
# The schema lets these pass, so that a template can refuse them with a remedy.
REMOVED_SETTINGS = (("RouterConfig", "shared_rate_limits"), ("ResponseStoreConfig", "shared"))


class Group(StrictConfig):
    """A group of chart values, with camelCase keys."""

    model_config = ConfigDict(alias_generator=to_camel)


def resources(cpu: str, memory: str) -> Any:
    """Default resources. If they were empty, a namespace's LimitRange could set a limit too small for any model."""
    return Field({"requests": {"cpu": cpu, "memory": memory}, "limits": {"memory": memory}})


class Image(Group):
    repository: str = "localhost/paceline"
    """Registry path of the images; /router, /verifier and /draft are appended."""
    tag: Pinned | Annotated[int, Field(ge=0, lt=2**53)] = ""
    """Defaults to the chart's appVersion. Pools that run vLLM append -vllm, and others with a `device` -cuda. In a
    values file, quote a tag such as 1.0 or 007, which YAML would read as 1 or 7."""
    pull_policy: Literal["IfNotPresent", "Always", "Never"] = "IfNotPresent"
    """Image pull policy of all pods."""
    pull_secrets: tuple[str, ...] = ()
    """Names of image pull Secrets."""


class Scaling(Group):
    owner: Literal["fixed", "hpa", "keda", "autoscaler"] = "fixed"
    """What controls the replica count. `hpa` needs a custom metrics API and `keda` needs monitoring.prometheusUrl.
    `autoscaler` is Paceline's own, for one verifier pool and at most one draft pool."""
    replicas: int = Field(1, ge=0)
    """Replica count when `owner` is `fixed`."""
    min: int = Field(1, ge=0)
    """Minimum replicas when autoscaled. `hpa` and `keda` read the pods' metrics, so they need at least 1."""
    max: int = Field(8, ge=1)
    """Maximum replicas when autoscaled."""
    sessions: int | None = Field(None, ge=1)
    """Target sessions per pod for `hpa` and `keda`. By default 64 for a router, 20 for a verifier and 320 for a draft
    worker, but at most three quarters of a worker's `max_sessions`, which is 192 unless you raise that."""


class Planned(Group):
    max: int | None = Field(None, ge=1)
    """Applies if no `scaling.max` is set."""
    sessions: int | None = Field(None, ge=1)
    """Applies if no `scaling.sessions` is set."""


class PoolScaling(Scaling):
    # A template cannot tell a value from an equal default, so these have none in values.yaml.
    replicas: int | None = Field(None, ge=0)  # type: ignore[assignment]
    """Replica count when `owner` is `fixed`; 1 by default."""
    max: int | None = Field(None, ge=1)  # type: ignore[assignment]
    """Maximum replicas when autoscaled; by default `planned.max`, or else 8."""
    planned: Planned = Planned()
    """What `paceline plan` suggests for autoscaling."""


class Scheduling(Group):
    node_selector: dict[str, str] = Field({})
    """Node selector of the pods."""
    tolerations: tuple[Native, ...] = ()
    """Tolerations of the pods."""
    affinity: Native = Field({})
    """Affinity rules of the pods."""
    topology_spread_constraints: tuple[Native, ...] = ()
    """Spread constraints. One without a labelSelector selects these pods. Routers prefer different nodes and zones
    unless they have constraints or a podAntiAffinity."""
    priority_class_name: str = ""
    """PriorityClass of the pods."""


class Pods(Scheduling):
    digest: Digest = ""
    """Image digest, which overrides the tag."""
    scaling: Scaling = Scaling()
    strategy: Native = Field({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}})
    """Rollout strategy. Without a spare GPU, or with a single-node volume, use maxSurge 0 and maxUnavailable 1."""
    disruptions: int = Field(1, ge=0)
    """Maximum number of pods that may be evicted at once, even if there is only one. 0 blocks node drains."""
    startup_seconds: int = Field(1800, ge=600)
    """Time allowed for a pod to load its model and, with vLLM, to compile it and capture CUDA graphs."""
    pre_stop_seconds: int = Field(5, ge=1)
    """Delay between removal from the endpoints and SIGTERM."""
    drain_seconds: int = Field(40, ge=1)
    """Time after SIGTERM for sessions to finish or migrate. The grace period covers this and preStopSeconds."""
    pod_annotations: dict[str, str] = Field({})
    """Extra pod annotations."""
    env: tuple[Native, ...] = ()
    """Extra environment variables."""
    volumes: tuple[Native, ...] = ()
    """Extra volumes."""
    volume_mounts: tuple[Native, ...] = ()
    """Extra volume mounts."""


class Drafter(Group):
    checkpoint: str = ""
    """Folder of a hidden-state drafter, such as /models/eagle3. Set it for both verifiers and drafts."""
    kind: Literal["dspark", "dflash", "eagle3", "mtp"] = "dspark"
    """Architecture of that checkpoint. `mtp` needs none: it is the target's own head."""


class Models(Group):
    claim: str = ""
    """Existing PersistentVolumeClaim to mount at /models. Without one, each pod gets an empty folder."""
    access_mode: Literal["", "ReadWriteMany", "ReadOnlyMany", "ReadWriteOnce", "ReadWriteOncePod"] = ""
    """Access mode of that claim, looked up by default. `ReadWriteOnce` keeps its pods on one node, and
    `ReadWriteOncePod` allows one pod."""
    fetch: bool = True
    """Download a missing model in an init container. `false` works offline and mounts the claim read-only."""
    token_secret: str = ""
    """Secret with a Hugging Face token under the key `token`."""


class Pool(Pods):
    scaling: PoolScaling = PoolScaling()
    model: str = "demo"
    """Target model: a Hugging Face id, with :QUANTISATION for GGUF, or a folder or GGUF file under /models. A draft
    pool needs it for a `drafter`, and for a `draftModel` if the verifiers serve several models."""
    draft_model: str | None = None
    """Draft model of a draft pool, with any tokenizer: a Hugging Face id, a folder under /models, `general` for the
    bundled one, or `self` for a 4-bit copy of the target. Empty or `none` runs without one. `auto` chooses a head or a
    draft model as `paceline serve` does, and is the default for a new release that names no drafter."""
    drafter: Drafter = Drafter()
    device: str = ""
    """Device resource, such as nvidia.com/gpu or nvidia.com/mig-3g.40gb. Empty runs on CPUs. With one, verifiers run
    vLLM and get as many as --tensor-parallel-size. A draft pool gets one only for a named draft model or drafter."""
    runtime_class_name: str = ""
    """RuntimeClass of the pods."""
    resources: Native = resources("2", "6Gi")
    """Container resources other than the device. On CPUs, the KV cache is sized to fit the memory limit. In place of
    6Gi, a vLLM verifier gets 3Gi and 12Gi per GPU. Without `models.claim`, an ephemeral-storage request is added."""
    models: Models = Models()


class VerifierPool(Pool):
    config: VerifierConfig = VerifierConfig()


class DraftPool(Pool):
    config: DraftConfig = DraftConfig()


class Ray(Group):
    redis_address: str = ""
    """HOST:PORT of a Redis for Ray's GCS fault tolerance, with which routers survive the loss of the head. It must be a
    single shard that evicts no keys."""
    redis_secret: str = ""
    """Secret with that Redis's password under the key `password`."""
    protect_head: bool = True
    """Without `redisAddress`, refuse to evict the head. This blocks a drain of its node."""
    head_resources: Native = resources("1", "5Gi")
    """Container resources of the head, which runs Ray's control plane and dashboard."""


class Router(Pods):
    mode: Literal["deployment", "rayservice"] = "deployment"
    """`rayservice` needs KubeRay 1.6 or newer; Serve then scales between scaling.min and scaling.max."""
    ray: Ray = Ray()
    """For `rayservice`."""
    resources: Native = resources("1", "2Gi")
    """Container resources."""
    wait_for_workers_seconds: int = Field(900, ge=0)
    """Maximum time an upgraded router waits for the verifiers' rollout, so that old routers outlive old verifiers."""
    service_type: Literal["ClusterIP", "NodePort", "LoadBalancer"] = "ClusterIP"
    """Type of the router's Service."""
    tls_secret: str = ""
    """TLS Secret for the HTTP and gRPC APIs. Empty serves plaintext, for use behind a TLS-terminating gateway."""
    tls_server_name: str = ""
    """Name in that certificate that Prometheus and `helm test` verify. Defaults to the Service's name."""
    audit_claim: str = ""
    """Existing PersistentVolumeClaim for the audit log (ReadWriteMany for several nodes). Empty disables the log."""
    audit_anchors_claim: str = ""
    """Existing PersistentVolumeClaim for the log's anchors. By default they share the log's claim, so anyone who can
    write to it can forge both."""
    audit_access_mode: Literal["", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"] = ""
    """Access mode of those claims, looked up by default. `ReadWriteOnce` keeps all routers on one node, and
    `ReadWriteOncePod` stops the only router before it starts the next."""
    previous_cluster_token: bool = False
    """Whether the Secret has the token that is being replaced, as previous-cluster-token. Routers then carry the
    guardrail state and routes in Redis over to the new token."""
    guardrails: RuleBook = RuleBook()
    """The contents of a rules file; see docs/guides/guardrails.md. Changes apply without a restart."""
    routes: RoutesConfig = RoutesConfig()
    """The contents of a routes file; see docs/guides/routes.md. Changes apply without a restart."""
    config: RouterConfig = RouterConfig()
    """Any router setting of docs/advanced-settings.md. Overrides what the chart sets."""


class Autoscaler(Scheduling):
    replicas: int = Field(2, ge=1)
    """Replicas, of which one is the leader. They run only if a pool's scaling.owner is `autoscaler`."""
    resources: Native = resources("100m", "256Mi")
    """Container resources."""
    config: AutoscalerConfig = AutoscalerConfig()
    """The autoscaler's `goals`. It measures the workers itself, so `profile` is optional."""


class Learn(Scheduling):
    enabled: bool = False
    """Run a learner, which trains the drafter on the traffic of `config.tenants`; see docs/guides/adapt.md."""
    pool: str = ""
    """Verifier pool to learn for. Needed if the pools differ in their target or drafter."""
    claim: str = ""
    """Existing PersistentVolumeClaim that routers, draft workers and the learner share. By default the chart creates a
    ReadWriteMany claim."""
    gib: int = Field(50, ge=1)
    """Size of that volume. `config.max_bytes` defaults to 80% of it."""
    storage_class: str = ""
    """A StorageClass that supports ReadWriteMany, and lets user 10001 write. Defaults to the cluster's default one,
    which in most clouds does not."""
    device: str = ""
    """Device resource, such as nvidia.com/gpu. Empty trains on CPUs."""
    runtime_class_name: str = ""
    """RuntimeClass of the pod."""
    digest: Digest = ""
    """Digest of the native verifier image, which the learner runs. It overrides the tag."""
    resources: Native = Field({"requests": {"cpu": "100m"}})
    """Container resources other than the device. The low CPU request makes training yield to serving. Memory defaults
    to the verifier pool's."""
    config: LearnerConfig = LearnerConfig()
    """Any learner setting of docs/advanced-settings.md, such as `tenants`. Overrides what the chart sets."""


class ChartTls(Group):
    mode: Literal["none", "certManager", "secrets"] = "none"
    """Mutual TLS between the services. With `none` they authenticate with the cluster token only."""
    issuer_ref: Native = Field({})
    """Issuer for `certManager`. By default the release creates its own CA."""
    secret_prefix: str = ""
    """Prefix of the Secrets PREFIX-router, -verifier and -draft, each with tls.crt, tls.key and ca.crt. Defaults to
    NAME-tls."""


class Redis(Scheduling):
    mode: Literal["bundled", "external", "none", "trial"] = "bundled"
    """The Redis of the shared prefix cache, which evicts keys. `bundled` runs one pod without persistence. `trial` is
    that pod as charts up to 0.6 defined it, so that an upgrade does not restart it."""
    url_secret: str = ""
    """For `external`: Secret with a redis:// or rediss:// URL, including credentials, under the key `url`."""
    image: Pinned = "valkey/valkey:8.1.3"
    """Image of both bundled servers, with valkey-server and valkey-cli."""
    memory_mib: int | None = Field(None, ge=64)
    """Capacity of the bundled cache: by default 1,024, or 4,096 if verifiers have a device and `mode` is not `trial`.
    The pod requests half as much again."""


class State(Scheduling):
    mode: Literal["bundled", "external", "none"] = "bundled"
    """The Redis with conversations, rate limits, budgets, receipts and idempotency keys, which evicts nothing.
    `bundled` runs one pod with a volume. `none` allows only one router, whose state ends with its pod."""
    url_secret: str = ""
    """For `external`: Secret with a redis:// or rediss:// URL, including credentials, under the key `url`. That server
    needs persistence and `maxmemory-policy noeviction`, and cannot be the cache's."""
    memory_mib: int = Field(1024, ge=64)
    """Capacity of the bundled server. The pod may use twice as much while it rewrites its file."""
    gib: int = Field(8, ge=1)
    """Size of its volume, at least four times its capacity. The claim outlives `helm uninstall`."""
    storage_class: str = ""
    """Defaults to the cluster's default StorageClass."""
    disruptions: int = Field(1, ge=0)
    """0 refuses to evict its pod, which blocks a drain of its node."""


class Blobs(Group):
    gib: int = Field(0, ge=0)
    """Volume size of each verifier pool's disk prefix cache. 0 disables it."""
    storage_class: str = ""
    """Defaults to the cluster's default StorageClass."""
    shared: bool = False
    """Use one persistent ReadWriteMany claim per pool instead of an ephemeral volume per pod."""


class Jaeger(Group):
    enabled: bool = False
    """Run a single Jaeger pod with in-memory storage, for trials."""
    image: Pinned = "jaegertracing/jaeger:2.20.0"
    """Image of that pod."""


class Ingress(Group):
    host: str = ""
    """Host of an Ingress for the HTTP API. Empty creates none."""
    class_name: str = ""
    """Defaults to the cluster's default IngressClass."""
    tls_secret: str = ""
    """TLS Secret for that host."""
    annotations: dict[str, str] = Field({})
    """Ingress annotations. Use them to disable buffering and allow long responses."""


class Gateway(Group):
    parent_refs: tuple[Native, ...] = ()
    """Gateways to attach an HTTPRoute to. Empty creates none."""
    hostnames: tuple[str, ...] = ()
    """Hostnames of the HTTPRoute."""
    grpc_hostnames: tuple[str, ...] = ()
    """Hostnames of a GRPCRoute, which must differ from `hostnames`. Empty creates none."""
    endpoint_picker: str = ""
    """Service of an endpoint picker on port 9002. If set, the HTTPRoute targets an InferencePool of the routers."""


class Monitoring(Group):
    enabled: bool = False
    """Create a ServiceMonitor, a PodMonitor, a PrometheusRule and a dashboard ConfigMap."""
    labels: dict[str, str] = Field({})
    """Labels by which your Prometheus selects them."""
    prometheus_url: str = ""
    """Prometheus URL that KEDA queries."""
    otlp_endpoint: str = ""
    """OTLP endpoint for traces. Defaults to the trial Jaeger, if enabled."""
    jaeger_url: str = Field("", pattern=JAEGER_URL_PATTERN)
    """Address of Jaeger's UI as browsers reach it, for the chat page's links. With the trial Jaeger, it defaults to
    http://localhost:16686, for `kubectl port-forward`."""


class NetworkPolicy(Group):
    enabled: bool = True
    """Allow only routers to reach workers and the state's Redis, verifiers to reach draft workers, and this release to
    reach the cache's Redis and Jaeger."""
    clients: tuple[Native, ...] = ()
    """Peers allowed to reach the routers. Empty allows all."""
    scrapers: tuple[Native, ...] = (
        {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "monitoring"}}},
    )
    """Peers allowed to scrape metrics."""


class Values(Group):
    image: Image = Image()
    verifiers: dict[PoolName, VerifierPool | None] = Field({"main": {}}, json_schema_extra={"minProperties": 1})  # type: ignore[dict-item]
    """Verifier pools by name. Each takes the values of `pool`, and `config`: any setting of docs/advanced-settings.md.
    vLLM's own arguments go in config.engine.vllm.args."""
    drafts: dict[PoolName, DraftPool | None] = Field({"main": {}})  # type: ignore[dict-item]
    """Draft pools, likewise; `main: null` removes the default pool. They draft by lookup, or with `drafter` or
    `draftModel`."""
    pool: Pool = Pool()
    """Defaults for all pools."""
    router: Router = Router()
    autoscaler: Autoscaler = Autoscaler()
    learn: Learn = Learn()
    registry: Literal["kubernetes", "redis"] = "kubernetes"
    """How routers discover workers."""
    existing_secret: str = ""
    """Secret with cluster-token, metrics-token, api-keys.yaml and api-key (one of the keys, for `helm test`).
    Generated by default. Where Helm cannot use lookup, as under Argo CD, provide one that also has redis-password."""
    tls: ChartTls = ChartTls()
    redis: Redis = Redis()
    """The cache's Redis. Its pod has the routers' nodeSelector, tolerations and priorityClassName by default."""
    state: State = State()
    """The state's Redis. Its pod has the routers' nodeSelector, tolerations and priorityClassName by default."""
    blobs: Blobs = Blobs()
    jaeger: Jaeger = Jaeger()
    ingress: Ingress = Ingress()
    gateway: Gateway = Gateway()
    monitoring: Monitoring = Monitoring()
    network_policy: NetworkPolicy = NetworkPolicy()


def fields(group: type[Group] = Values, above: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], str, Any]]:
    """Yield the path, description and default of every value, each group before its members."""
    for name, field in group.model_fields.items():
        path, default = (*above, to_camel(name)), field.default
        is_service_config = isinstance(default, StrictConfig) and not isinstance(default, Group)
        yield path, " ".join((field.description or "").split()), {} if is_service_config else default
        if isinstance(default, Group):
            yield from fields(type(default), path)


def values() -> str:
    lines = ["# Generated by `make pages` from tools/docs/chart.py."]
    for path, description, default in fields():
        indent = "  " * (len(path) - 1)
        lines += [""] * (not indent)
        lines += textwrap.wrap(description, 120, initial_indent=f"{indent}# ", subsequent_indent=f"{indent}# ")
        lines.append(f"{indent}{path[-1]}:" + ("" if isinstance(default, Group) else f" {json.dumps(default)}"))
    return "\n".join(lines) + "\n"


def defaults() -> str:
    """The default of every value by its path. Templates cannot read values.yaml."""
    leaves = {".".join(path): default for path, _, default in fields() if not isinstance(default, Group)}
    return json.dumps(leaves, indent=1) + "\n"


def schema() -> str:
    root = Values.model_json_schema()
    root["properties"]["global"] = {"type": "object"}  # Helm adds it where this is a subchart
    for pools in ("verifiers", "drafts"):
        root["properties"][pools]["additionalProperties"] = False
    for group in (root, *root["$defs"].values()):
        for field in group["properties"].values():
            field.pop("default", None)
            field.pop("title", None)
    _match_guardrails_loader(root["$defs"])
    for group, key in REMOVED_SETTINGS:
        root["$defs"][group]["properties"][key] = {"deprecated": True, "description": "Removed; see `state`."}
    root["$defs"]["RoutesConfig"]["properties"]["version"]["type"] = ["string", "number"]
    return json.dumps({"$schema": "https://json-schema.org/draft/2020-12/schema", **root}, indent=1) + "\n"


def _match_guardrails_loader(definitions: dict[str, Any]) -> None:
    """Add what the rules' field validators do, which their schema does not show."""
    action, book = definitions["Rule"]["properties"]["action"], definitions["RuleBook"]["properties"]
    action.update(type=["string", "boolean"], enum=[*action["enum"], False])  # YAML reads a bare `off` as false
    book["version"]["type"] = ["string", "number"]
    book["format_version"].update(minimum=1, maximum=FORMAT_VERSION)


def readme() -> str:
    notes = Path(__file__).with_name("chart_notes.md").read_text(encoding="utf-8")
    rows = (
        f"| `{'.'.join(path)}` | {description} | `{json.dumps(default)}` |\n"
        for path, description, default in fields()
        if not isinstance(default, Group)
    )
    return (
        "<!-- Generated by `make pages` from tools/docs/chart.py and chart_notes.md. -->\n\n# The Helm chart\n\n"
        "[Kubernetes](../../../docs/guides/kubernetes.md) explains installation. This page covers the less common\n"
        "cases, and then lists [all values](#values).\n\n"
        f"{notes}\n## Values\n\n"
        "`pool` sets defaults for all `verifiers` and `drafts`. Values not listed here are rejected.\n\n"
        "| value | description | default |\n| --- | --- | --- |\n" + "".join(rows)
    )
