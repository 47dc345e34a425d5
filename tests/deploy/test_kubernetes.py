"""``helm install``, ``test`` and ``upgrade`` against a real control plane, under client load."""

import asyncio
import base64
import json
import os
import subprocess
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from paceline_client import AsyncClient

from tests.acceptance.chaos.probes import ProbeClient, ResponseOutcome, sdk_sender
from tests.deploy import helm
from tests.deploy.control_plane import IPV4, IPV6, MISSING_DIGEST, Kubelet, control_plane
from tests.deploy.helm import CHART, Object, ToolError
from tests.deploy.test_chart import CUSTOM, with_value
from tests.waiting import FOREVER_S, PATIENCE_S, until, until_blocking

pytestmark = [pytest.mark.e2e, pytest.mark.fleet]

SMALL: Object = {
    "pool": {"model": "fake:step_ms=50,eos=0", "models": {"fetch": False}, "resources": {"requests": {"cpu": "1"}}},
    "router": {"preStopSeconds": 1, "drainSeconds": 1},
}
UPGRADED = "--set=router.config.grpc_port=9100", "--set=image.tag=next"
ON_GPU = "--set=pool.model=Qwen/Qwen3-8B,pool.device=nvidia.com/gpu"
RELEASE_0_4 = "72f6b428"


@pytest.fixture(scope="module")
def kubelet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kubelet]:
    with control_plane(tmp_path_factory.mktemp("kubernetes")) as started:
        yield started


async def upgrade(values: Object, *options: str) -> None:
    arguments = ["upgrade", "--install", "it", CHART, "--wait", f"--timeout={PATIENCE_S}s", "--values", "-", *options]
    await asyncio.to_thread(helm.run, "helm", *arguments, stdin=json.dumps(values))


def client_of(kubelet: Kubelet) -> AsyncClient:
    """Return a client that tries every possible pod address, since Services are not routed here.

    Only routers listen on this port.
    """
    key = base64.b64decode(kubelet.call("GET", "secrets/it-paceline")["data"]["api-key"]).decode()
    return AsyncClient("ipv4:" + ",".join(f"{IPV4}{number}:9100" for number in range(10, 30)), api_key=key)


@pytest.mark.usefixtures("kubelet")
def test_the_api_server_accepts_every_example() -> None:
    for example in helm.EXAMPLES:
        core = [o for o in helm.objects_of(example) if not o["apiVersion"].startswith(CUSTOM) and o["kind"] != "Pod"]
        options = "--dry-run=server", "--validate=strict", "--warnings-as-errors"
        helm.run("kubectl", "create", *options, "--filename=-", stdin="\n".join(map(json.dumps, core)))


@pytest.fixture
def apply_idle(kubelet: Kubelet) -> Iterator[Callable[..., str]]:
    """Install or upgrade a release without pods, and return Helm's notes and the verifiers' pod spec."""

    def apply(chart: Path, *options: str) -> str:
        idle = "--set=pool.scaling.replicas=0,router.scaling.replicas=0"
        notes = helm.run("helm", "upgrade", "--install", "idle", chart, idle, *options)
        path = "/apis/apps/v1/namespaces/llm/deployments/idle-paceline-verifier-main"
        return notes + json.dumps(kubelet.api.get(path).json()["spec"]["template"]["spec"])

    yield apply
    helm.run("helm", "uninstall", "idle")


def test_an_upgrade_from_0_4_keeps_the_engine_and_the_drafters(apply_idle: Callable[..., str], tmp_path: Path) -> None:
    archive = subprocess.check_output(["git", "archive", f"{RELEASE_0_4}:deploy/helm/paceline"], cwd=helm.ROOT)
    subprocess.run(["tar", "--extract"], input=archive, cwd=tmp_path, check=True)
    assert "-cuda" in apply_idle(tmp_path, ON_GPU)
    for option in ("--reuse-values", ON_GPU, ON_GPU):
        kept = apply_idle(CHART, option)
        assert "-cuda" in kept
        assert "it already runs that engine" in kept
    for options in ((ON_GPU, "--set=verifiers.main.config.engine.name=vllm"), (ON_GPU,)):
        changed = apply_idle(CHART, *options)
        assert "-vllm" in changed
        assert "set pool.draftModel=auto" in changed
    assert "chooses its drafter" in apply_idle(CHART, ON_GPU, "--set=pool.draftModel=auto")


def test_a_new_release_keeps_vllm_and_its_automatic_drafter(apply_idle: Callable[..., str]) -> None:
    for option in ("--set=existingSecret=keys", "--reuse-values", f"--set=pool.digest={MISSING_DIGEST}"):
        applied = apply_idle(CHART, ON_GPU, option)
        assert "-vllm" in applied
        assert "chooses its drafter" in applied
    with pytest.raises(ToolError, match=r"expected native for config\.engine\.weights"):
        apply_idle(CHART, ON_GPU, "--set=verifiers.main.config.engine.weights=int8")


def test_the_access_mode_of_the_models_claim_is_looked_up(kubelet: Kubelet, apply_idle: Callable[..., str]) -> None:
    for mode in ("ReadWriteMany", "ReadWriteOnce"):
        name = f"models-{mode.lower()}"
        spec = {"accessModes": [mode], "resources": {"requests": {"storage": "1Gi"}}}
        kubelet.call("POST", "persistentvolumeclaims", {"metadata": {"name": name}, "spec": spec})
        assert ("podAffinity" in apply_idle(CHART, f"--set=pool.models.claim={name}")) == (mode == "ReadWriteOnce")


async def test_an_upgrade_rolls_workers_then_routers_and_loses_no_token(
    kubelet: Kubelet, record_property: Callable[[str, str], None]
) -> None:
    await upgrade(SMALL, "--set=router.config.grpc_port=9100")
    await asyncio.to_thread(helm.run, "helm", "test", "it")
    kubelet.history.clear()
    async with client_of(kubelet) as client:
        probes = [
            ProbeClient(str(n), sdk_sender(client, f"Number {n}", {"max_tokens": 100, "seed": n})) for n in range(8)
        ]
        await asyncio.gather(*(probe.record_baseline() for probe in probes))
        load = asyncio.gather(*(probe.repeat_until(lambda: "router ends" in kubelet.history) for probe in probes))
        await upgrade(SMALL, *UPGRADED)
        await until(load.done, "the old router to end")
        assert [(model.verifiers, model.drafts) for model in await client.models()] == [(1, 1)]
    outcomes = Counter(response.outcome for probe in probes for response in probe.responses)
    assert set(outcomes) == {ResponseOutcome.IDENTICAL}
    assert set(kubelet.history[:2]) == {"verifier starts", "draft starts"}
    assert kubelet.history.index("verifier ends") < kubelet.history.index("router ends")
    record_property(
        "helm upgrade", f"{', '.join(kubelet.history)}; {outcomes[ResponseOutcome.IDENTICAL]} responses, all unchanged"
    )


async def test_two_autoscalers_elect_one_leader_that_scales_with_the_charts_role(kubelet: Kubelet) -> None:
    values = with_value(SMALL, "verifiers.main.scaling", {"owner": "autoscaler", "min": 2})
    await upgrade(SMALL, *UPGRADED)
    kubelet.hosts["it-paceline-routers"] = kubelet.hosts["it-paceline-router"]
    await upgrade(with_value(values, "autoscaler.config.goals.interval_s", 1), *UPGRADED)
    await until(lambda: kubelet.history[-1] == "verifier starts", "a second verifier")
    events = kubelet.call("GET", "events?fieldSelector=reason=Load")["items"]
    assert [event["message"].partition(":")[0] for event in events] == ["scale verifiers to 2 (load)"]
    logs = [path.read_text() for path in kubelet.folder.glob("*autoscaler*/log")]
    assert sorted("no change" in log or "(load)" in log for log in logs) == [False, True]


async def test_turning_the_autoscaler_on_and_restarting_it_keeps_every_pod(kubelet: Kubelet) -> None:
    def decisions(pods: set[str]) -> int:
        logs = (kubelet.folder / pod / "log" for pod in pods)
        return sum(log.read_text().count("no change") for log in logs if log.exists())

    await upgrade(with_value(SMALL, "verifiers.main.scaling.replicas", 2), *UPGRADED, "--force-conflicts")
    await until(lambda: not pods_of(kubelet, "autoscaler"), "the earlier autoscalers to end")
    kubelet.hosts["it-paceline-routers"] = kubelet.hosts["it-paceline-router"]
    verifiers, autoscalers = pods_of(kubelet, "verifier"), set()
    values = with_value(SMALL, "verifiers.main.scaling.owner", "autoscaler")
    # The pool is idle, so it would rightly shrink if the test outlasted this window.
    values = with_value(values, "autoscaler.config.goals.scale_down_window_s", 3600)
    for interval_s in (1, 1.1):  # a new configuration restarts the autoscalers
        await upgrade(with_value(values, "autoscaler.config.goals.interval_s", interval_s), *UPGRADED)
        autoscalers = pods_of(kubelet, "autoscaler") - autoscalers
        assert (len(autoscalers), pods_of(kubelet, "verifier")) == (2, verifiers)
        await until(lambda: decisions(autoscalers) >= 3 or pods_of(kubelet, "verifier") != verifiers)  # noqa: B023
        assert pods_of(kubelet, "verifier") == verifiers


def pods_of(kubelet: Kubelet, component: str) -> set[str]:
    """Return the names of a component's pods that are not being deleted."""
    pods = kubelet.call("GET", f"pods?labelSelector=app.kubernetes.io/component={component}")["items"]
    return {pod["metadata"]["name"] for pod in pods if "deletionTimestamp" not in pod["metadata"]}


def endpoints_of(kubelet: Kubelet, service: str) -> dict[str, bool]:
    """Return whether each pod of a Service is ready, and so published in DNS."""
    selector = {"labelSelector": f"kubernetes.io/service-name=it-paceline-{service}"}
    slices = kubelet.api.get("/apis/discovery.k8s.io/v1/namespaces/llm/endpointslices", params=selector).json()["items"]
    return {e["targetRef"]["name"]: e["conditions"]["ready"] for item in slices for e in item["endpoints"] or ()}


async def test_bad_worker_images_block_no_router_that_is_needed(kubelet: Kubelet) -> None:
    async def roll_out(values: Object, revision: str) -> None:
        values = with_value(values, "router.podAnnotations.revision", revision)
        await upgrade(values, *UPGRADED, "--wait=hookOnly")

    async def only_router_other_than(old: set[str]) -> set[str]:
        await until(lambda: [*(found := endpoints_of(kubelet, "router")).values()] == [True] and not old & {*found})
        return pods_of(kubelet, "router")

    values = with_value(SMALL, "router.waitForWorkersSeconds", int(FOREVER_S))
    values = with_value(values, "verifiers.main.scaling", {"owner": "autoscaler", "min": 2})
    routers, workers = pods_of(kubelet, "router"), pods_of(kubelet, "verifier") | pods_of(kubelet, "draft")

    values = with_value(values, "drafts.main.digest", MISSING_DIGEST)
    await roll_out(values, "1")
    routers = await only_router_other_than(routers)
    assert "draft cannot be pulled" in kubelet.history

    await roll_out(with_value(values, "verifiers.main.digest", MISSING_DIGEST), "2")
    await until(lambda: len(endpoints_of(kubelet, "routers")) == 2, "a surge router")
    (surge,) = pods_of(kubelet, "router") - routers
    log = kubelet.folder / surge / "log"
    await until(lambda: log.exists() and "rollout" in log.read_text(), "its init container")
    assert "rollout: waiting for it-paceline-verifier-main" in log.read_text()
    assert endpoints_of(kubelet, "routers") == {surge: False} | dict.fromkeys(routers, True)  # as the autoscaler sees

    (serving,) = routers
    kubelet.call("POST", f"pods/{serving}/eviction", {"apiVersion": "policy/v1", "metadata": {"name": serving}})
    assert await only_router_other_than(routers) == {surge}
    await asyncio.to_thread(helm.run, "helm", "test", "it")
    assert workers <= pods_of(kubelet, "verifier") | pods_of(kubelet, "draft")


class IdleRelease:
    """A release in a namespace of its own, where no kubelet runs the pods."""

    def __init__(self) -> None:
        self.namespace = f"idle-{uuid.uuid4().hex[:8]}"
        self.kubectl("create", "namespace", self.namespace)

    def kubectl(self, *arguments: str, stdin: str = "") -> str:
        return helm.run("kubectl", f"--namespace={self.namespace}", *arguments, stdin=stdin)

    def helm(self, *arguments: object) -> None:
        helm.run("helm", f"--namespace={self.namespace}", *arguments)

    def upgrade(self, settings: str, *options: str) -> None:
        self.helm("upgrade", "--install", "it", CHART, f"--set={settings}", *options)

    def create(self, kind: str, name: str, **fields: object) -> None:
        obj = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}} | fields
        self.kubectl("create", "--filename=-", stdin=json.dumps(obj))

    def scale(self, replicas: int) -> None:
        """Scale through the subresource, as all autoscalers do."""
        self.kubectl("scale", "deployment/it-paceline-verifier-main", f"--replicas={replicas}")

    @property
    def replicas(self) -> int:
        return int(self.kubectl("get", "deployment/it-paceline-verifier-main", "--output=jsonpath={.spec.replicas}"))


@pytest.fixture
def idle(kubelet: Kubelet) -> Iterator[IdleRelease]:
    yield (release := IdleRelease())
    release.kubectl("delete", "deployments,replicasets,pods", "--all", "--force")  # or a scheduler would place them


either_apply = pytest.mark.parametrize("apply", ["--server-side=true", "--server-side=false"])  # Helm 4 and Helm 3


@either_apply
@pytest.mark.parametrize("owner", ["autoscaler", "hpa"])
def test_a_pool_keeps_its_size_when_an_autoscaler_takes_over(idle: IdleRelease, owner: str, apply: str) -> None:
    idle.upgrade("pool.scaling.replicas=5", apply)
    for tag in ("a", "b"):  # the autoscaler has not acted yet, or is in a dry run
        idle.upgrade(f"pool.scaling.owner={owner},image.tag={tag}", apply)
        assert idle.replicas == 5
    for replicas in (7, 0):
        idle.scale(replicas)
        idle.upgrade(f"pool.scaling.owner={owner},image.tag={replicas}", apply)
        assert idle.replicas == replicas


@either_apply
def test_a_rollback_keeps_the_size_of_an_autoscaled_pool(idle: IdleRelease, apply: str) -> None:
    for replicas in (2, 4, 6):
        idle.upgrade(f"pool.scaling.owner=autoscaler,image.tag={replicas}", apply)
        idle.scale(replicas)
    idle.helm("rollback", "it")
    assert idle.replicas == 6


def test_a_rollback_to_the_handover_is_refused_and_later_ones_work(idle: IdleRelease) -> None:
    idle.upgrade("pool.scaling.replicas=2")
    for replicas in (4, 5, 6):
        idle.upgrade(f"pool.scaling.owner=autoscaler,image.tag={replicas}")
        idle.scale(replicas)
    idle.helm("rollback", "it", 3)
    with pytest.raises(ToolError, match=r"conflict.*\.spec\.replicas"):
        idle.helm("rollback", "it", 2)
    assert idle.replicas == 6


def test_a_surge_router_is_scheduled_where_its_audit_volume_is_attached(idle: IdleRelease, tmp_path: Path) -> None:
    def nodes_of_routers() -> list[str]:
        selector, output = "app.kubernetes.io/component=router", "jsonpath={.items[*].spec.nodeName}"
        return idle.kubectl("get", "pods", f"--selector={selector}", f"--output={output}").split()

    for name in ("a", "b"):
        metadata = {"name": name, "labels": {"kubernetes.io/hostname": name, "role": "routers"}}
        idle.create("Node", name, metadata=metadata, status={"allocatable": {"cpu": 8, "memory": "64Gi", "pods": 9}})
        idle.kubectl("taint", "node", name, "node.kubernetes.io/not-ready-")
    size, modes = {"storage": "1Gi"}, {"accessModes": ["ReadWriteOnce"]}
    idle.create(
        "PersistentVolume", "disk", spec=modes | {"capacity": size, "csi": {"driver": "d", "volumeHandle": "h"}}
    )
    bound = {"name": "audit", "annotations": {"pv.kubernetes.io/bind-completed": "yes"}}
    spec = modes | {"resources": {"requests": size}, "volumeName": "disk"}
    idle.create("PersistentVolumeClaim", "audit", metadata=bound, spec=spec)
    options = [f"--kubeconfig={os.environ['KUBECONFIG']}", "--leader-elect=false", "--secure-port=0"]
    settings = "router.auditClaim=audit,router.nodeSelector.role=routers,pool.scaling.replicas=0"
    with (
        (tmp_path / "log").open("wb") as log,
        subprocess.Popen([helm.tool("kube-scheduler"), *options], stderr=log) as scheduler,
    ):
        try:
            idle.upgrade(settings)
            until_blocking(nodes_of_routers, "the first router's node")
            (pod,) = idle.kubectl("get", "pods", "--output=name").split()
            ready = {"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}}
            idle.kubectl("patch", pod, "--subresource=status", f"--patch={json.dumps(ready)}")
            idle.upgrade(f"{settings},image.tag=next")
            until_blocking(lambda: len(nodes_of_routers()) == 2, "the surge router's node")
        finally:
            scheduler.kill()
    assert len(set(nodes_of_routers())) == 1


async def test_the_chart_serves_on_an_ipv6_only_cluster(tmp_path: Path) -> None:
    with control_plane(tmp_path, IPV6) as kubelet:
        await upgrade(SMALL)
        await asyncio.to_thread(helm.run, "helm", "test", "it")
        assert kubelet.hosts["it-paceline-router"].startswith(IPV6)
