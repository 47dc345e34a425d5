"""The values of the Helm chart, said once: its ``values.yaml``, ``values.schema.json`` and README are made of these.

A service's ``config`` is that service's own model, so Helm refuses a misspelt setting before any pod does.
"""

from __future__ import annotations

import json
import textwrap
from collections.abc import Iterator
from typing import Annotated, Any, Literal

from paceline.autoscaler.settings import AutoscalerConfig
from paceline.guardrails.rules import RuleBook
from paceline.runtime.config import Closed, DraftConfig, RouterConfig, VerifierConfig
from pydantic import ConfigDict, Field
from pydantic.alias_generators import to_camel

Native = dict[str, Any]  # as Kubernetes has it, which checks it
PoolName = Annotated[str, Field(pattern=r"^[a-z0-9]([a-z0-9-]{0,14}[a-z0-9])?$")]
Pinned = Annotated[str, Field(json_schema_extra={"not": {"pattern": "(^|:)latest"}})]


class Group(Closed):
    """Of values."""

    model_config = ConfigDict(alias_generator=to_camel)


def resources(cpu: str, memory: str) -> Any:
    """A default that is never empty: a namespace's LimitRange would fill one in that no model fits."""
    return Field({"requests": {"cpu": cpu, "memory": memory}, "limits": {"memory": memory}})


class Image(Group):
    repository: str = "localhost/paceline"
    """Where you pushed them; /router, /verifier and /draft are added."""
    tag: Pinned = ""
    """By default the chart's appVersion. Pools with a device add -cuda."""
    pull_policy: Literal["IfNotPresent", "Always", "Never"] = "IfNotPresent"
    """Of all pods."""
    pull_secrets: tuple[str, ...] = ()
    """Names of Secrets."""


class Scaling(Group):
    owner: Literal["fixed", "hpa", "keda", "autoscaler"] = "fixed"
    """The one who sets `replicas`. `hpa` needs a custom metrics API, `keda` needs monitoring.prometheusUrl.
    `autoscaler` is ours, for one pool of verifiers and at most one of drafts."""
    replicas: int = Field(1, ge=0)
    """With `fixed`."""
    min: int = Field(1, ge=0)
    """With the others. `hpa` and `keda` need 1 or more: they ask the pods, and none would ever come back."""
    max: int = Field(8, ge=1)
    """With the others."""
    sessions: int = Field(64, ge=1)
    """That `hpa` and `keda` aim at for each pod."""


class Placed(Group):
    node_selector: dict[str, str] = Field({})
    """Of its pods."""
    tolerations: tuple[Native, ...] = ()
    """Of its pods."""
    affinity: Native = Field({})
    """Of its pods."""
    topology_spread_constraints: tuple[Native, ...] = ()
    """Of its pods; one without a labelSelector gets theirs."""
    priority_class_name: str = ""
    """Of its pods."""


class Pods(Placed):
    digest: str = Field("", pattern=r"^(sha256:[0-9a-f]{64})?$")
    """Of its image; wins over the tag."""
    scaling: Scaling = Scaling()
    strategy: Native = Field({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}})
    """Of rollouts. With no GPU to spare, or a volume that one node mounts, take maxSurge 0 and maxUnavailable 1."""
    disruptions: int = Field(1, ge=0)
    """Pods that may be evicted at once."""
    startup_seconds: int = Field(1800, ge=600)
    """Until a pod must have loaded its model."""
    pre_stop_seconds: int = Field(5, ge=1)
    """From leaving the endpoints to SIGTERM."""
    drain_seconds: int = Field(40, ge=1)
    """From SIGTERM until its sessions must be over, or elsewhere. The grace period follows from both."""
    pod_annotations: dict[str, str] = Field({})
    """Added to its pods."""
    env: tuple[Native, ...] = ()
    """Added to its containers."""
    volumes: tuple[Native, ...] = ()
    """Added to its pods."""
    volume_mounts: tuple[Native, ...] = ()
    """Added to its containers."""


class Drafter(Group):
    checkpoint: str = ""
    """Folder of a hidden-state drafter, such as /models/eagle3. Name it for verifiers and drafts alike."""
    kind: Literal["dspark", "dflash", "eagle3"] = "dspark"
    """What is in that folder."""


class Models(Group):
    claim: str = ""
    """A PersistentVolumeClaim of yours, mounted at /models; without one, each pod has an empty folder there."""
    fetch: bool = True
    """An init container fetches the model unless it is there. `false` asks no network, and only reads the claim."""
    token_secret: str = ""
    """A Secret whose key `token` is for Hugging Face."""


class Pool(Pods):
    model: str = "demo"
    """The target: a Hugging Face id, or a folder below /models. A draft pool needs it for a `drafter` only."""
    drafter: Drafter = Drafter()
    device: str = ""
    """The resource of which a pod gets one, as nvidia.com/gpu or nvidia.com/mig-3g.40gb; empty for CPUs."""
    runtime_class_name: str = ""
    """Of its pods."""
    resources: Native = resources("2", "6Gi")
    """Beside the device. On CPUs, the KV cache is sized to fit the memory limit."""
    models: Models = Models()


class VerifierPool(Pool):
    config: VerifierConfig = VerifierConfig()


class DraftPool(Pool):
    config: DraftConfig = DraftConfig()


class Router(Pods):
    mode: Literal["deployment", "rayservice"] = "deployment"
    """`rayservice` needs KubeRay; Serve then scales between scaling.min and scaling.max."""
    resources: Native = resources("1", "2Gi")
    """Of its container."""
    wait_for_workers_seconds: int = Field(900, ge=0)
    """A new router waits so long at most for the workers' rollouts, so that old routers outlive old workers."""
    service_type: Literal["ClusterIP", "NodePort", "LoadBalancer"] = "ClusterIP"
    """Of its Service."""
    tls_secret: str = ""
    """A TLS Secret for both of its doors; empty for plain text, behind a gateway that ends TLS."""
    tls_server_name: str = ""
    """A name in that certificate, which Prometheus and `helm test` hold it to; by default the Service's."""
    audit_claim: str = ""
    """A PersistentVolumeClaim of yours for the audit log, ReadWriteMany for several nodes; empty for no log."""
    guardrails: RuleBook = RuleBook()
    """As in docs/guides/guardrails.md. A change reaches the routers without a restart. Quote `off` and the version."""
    config: RouterConfig = RouterConfig()
    """Any setting of docs/configuration.md; wins over the chart's."""


class Autoscaler(Placed):
    replicas: int = Field(2, ge=1)
    """Of which one acts. They run if a pool's scaling.owner is `autoscaler`."""
    resources: Native = resources("100m", "256Mi")
    """Of its container."""
    config: AutoscalerConfig = AutoscalerConfig()
    """Its `profile` and `goals`, as `paceline simulate --values` writes them."""


class Tls(Group):
    mode: Literal["none", "certManager", "secrets"] = "none"
    """Mutual TLS between the services. With `none` they know each other by the cluster's token alone."""
    issuer_ref: Native = Field({})
    """With `certManager`; by default an authority of this release's own."""
    secret_prefix: str = ""
    """Secrets are PREFIX-router, -verifier and -draft, each with tls.crt, tls.key and ca.crt; by default NAME-tls."""


class Redis(Group):
    mode: Literal["none", "trial", "external"] = "none"
    """`trial` is one pod that keeps nothing on disk."""
    url_secret: str = ""
    """With `external`: a Secret whose key `url` is redis:// or rediss://, with user and password."""
    image: Pinned = "valkey/valkey:8.1.3"
    """With `trial`."""
    memory_mib: int = Field(1024, ge=64)
    """That it keeps."""


class Blobs(Group):
    gib: int = Field(0, ge=0)
    """Of a volume for each verifier pool's computed prefixes; 0 for none."""
    storage_class: str = ""
    """By default the cluster's."""
    shared: bool = False
    """One ReadWriteMany claim for the pool, which outlives pods; else one that goes with each pod."""


class Jaeger(Group):
    enabled: bool = False
    """One pod that keeps traces in memory, for trials."""
    image: Pinned = "jaegertracing/jaeger:2.20.0"
    """Of that pod."""


class Ingress(Group):
    host: str = ""
    """Of an Ingress to the HTTP door; empty for none."""
    class_name: str = ""
    """By default the cluster's."""
    tls_secret: str = ""
    """For that host."""
    annotations: dict[str, str] = Field({})
    """Turn buffering off here, and allow long answers."""


class Gateway(Group):
    parent_refs: tuple[Native, ...] = ()
    """Gateways of an HTTPRoute; empty for none."""
    hostnames: tuple[str, ...] = ()
    """Of the HTTPRoute."""
    grpc_hostnames: tuple[str, ...] = ()
    """Of a GRPCRoute, other than those; empty for none."""
    endpoint_picker: str = ""
    """The Service of an endpoint picker, port 9002: the HTTPRoute then leads to an InferencePool of the routers."""


class Monitoring(Group):
    enabled: bool = False
    """A ServiceMonitor, a PodMonitor and a PrometheusRule, and the dashboard as a ConfigMap."""
    labels: dict[str, str] = Field({})
    """By which your Prometheus selects them."""
    prometheus_url: str = ""
    """That KEDA asks."""
    otlp_endpoint: str = ""
    """Where traces go, if not to the trial's Jaeger."""


class NetworkPolicy(Group):
    enabled: bool = True
    """Workers are reached by routers, draft workers by verifiers too, Redis and Jaeger by this release."""
    clients: tuple[Native, ...] = ()
    """Peers that reach the routers; empty for all."""
    scrapers: tuple[Native, ...] = (
        {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "monitoring"}}},
    )
    """Peers that reach metrics."""


class Values(Group):
    image: Image = Image()
    verifiers: dict[PoolName, VerifierPool | None] = Field({"main": {}}, json_schema_extra={"minProperties": 1})  # type: ignore[dict-item]
    """Pools by name. Each takes what `pool` does, and `config`: any setting of docs/configuration.md."""
    drafts: dict[PoolName, DraftPool | None] = Field({"main": {}})  # type: ignore[dict-item]
    """Likewise; `main: null` leaves that pool out. They look text up, or draft with `drafter` or config.engine."""
    pool: Pool = Pool()
    """What holds for every pool that doesn't say otherwise."""
    router: Router = Router()
    autoscaler: Autoscaler = Autoscaler()
    registry: Literal["kubernetes", "redis"] = "kubernetes"
    """Where routers find workers."""
    existing_secret: str = ""
    """With cluster-token, metrics-token, api-keys.yaml, api-key (one of them, for `helm test`) and, for a trial's
    Redis, redis-password. By default one is made; where Helm can't look it up again, as under Argo CD, give one."""
    tls: Tls = Tls()
    redis: Redis = Redis()
    blobs: Blobs = Blobs()
    jaeger: Jaeger = Jaeger()
    ingress: Ingress = Ingress()
    gateway: Gateway = Gateway()
    monitoring: Monitoring = Monitoring()
    network_policy: NetworkPolicy = NetworkPolicy()


def fields(group: type[Group] = Values, above: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], str, Any]]:
    """Path, description and default of every value; a group comes before its own."""
    for name, field in group.model_fields.items():
        path, default = (*above, to_camel(name)), field.default
        of_a_service = isinstance(default, Closed) and not isinstance(default, Group)
        yield path, " ".join((field.description or "").split()), {} if of_a_service else default
        if isinstance(default, Group):
            yield from fields(type(default), path)


def values() -> str:
    lines = ["# Made by `make pages`, of documentation/chart.py."]
    for path, description, default in fields():
        indent = "  " * (len(path) - 1)
        lines += [""] * (not indent)
        lines += textwrap.wrap(description, 120, initial_indent=f"{indent}# ", subsequent_indent=f"{indent}# ")
        lines.append(f"{indent}{path[-1]}:" + ("" if isinstance(default, Group) else f" {json.dumps(default)}"))
    return "\n".join(lines) + "\n"


def schema() -> str:
    made = Values.model_json_schema()
    made["properties"]["global"] = {"type": "object"}  # Helm adds it where this is a subchart
    for pools in ("verifiers", "drafts"):
        made["properties"][pools]["additionalProperties"] = False
    for group in (made, *made["$defs"].values()):
        for each in group["properties"].values():
            each.pop("default", None)
            each.pop("title", None)
    return json.dumps({"$schema": "https://json-schema.org/draft/2020-12/schema", **made}, indent=1) + "\n"


def readme() -> str:
    rows = (
        f"| `{'.'.join(path)}` | {description} | `{json.dumps(default)}` |\n"
        for path, description, default in fields()
        if not isinstance(default, Group)
    )
    return (
        "<!-- Made by `make pages`, of documentation/chart.py. -->\n\n# The chart's values\n\n"
        "[On Kubernetes](../../../docs/guides/kubernetes.md) tells how to install it. `pool` holds for all of\n"
        "`verifiers` and `drafts` that don't say otherwise. A value that isn't listed here is refused.\n\n"
        "| value | what it is | default |\n| --- | --- | --- |\n" + "".join(rows)
    )
