"""What Helm and the API server do with the chart's objects. `tests/acceptance/kubernetes` runs its pods."""

import json
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.acceptance.kubernetes.cluster import Cluster
from tests.acceptance.kubernetes.operations import MISSING_DIGEST
from tests.compat.releases import unpack_release
from tests.deploy import helm
from tests.deploy.helm import CHART, ToolError
from tests.deploy.test_chart import CUSTOM
from tests.node import layout
from tests.node.control import on_node
from tests.node.requirements import obstacle
from tests.node.volumes import STORAGE_CLASS
from tests.support.waiting import PATIENCE_S, until_blocking

pytestmark = [pytest.mark.e2e, pytest.mark.fleet, pytest.mark.usefixtures("node")]

ON_GPU = "--set=pool.model=Qwen/Qwen3-8B,pool.device=nvidia.com/gpu"
RELEASE_0_4, RELEASE_0_6 = "72f6b428", "c02a330d"
NO_SERVICES = "pool.scaling.replicas=0,router.scaling.replicas=0"
CLASS_NAME = STORAGE_CLASS["metadata"]["name"]


@pytest.fixture(scope="module")
def node() -> Iterator[None]:
    if reason := obstacle(layout.Layout()):
        pytest.skip(f"the Kubernetes node cannot run: {reason}")
    with on_node():
        yield


class IdleRelease(Cluster):
    """A release in a namespace of its own, whose quota admits no pods."""

    def upgrade(self, settings: str, *options: str) -> None:
        self.helm("upgrade", "--install", "it", CHART, f"--set={settings}", *options)

    def scale(self, replicas: int) -> None:
        """Scale through the subresource, as all autoscalers do."""
        self.kubectl("scale", "deployment/it-paceline-verifier-main", f"--replicas={replicas}")

    @property
    def verifiers(self) -> helm.Object:
        return self.get("deployment/it-paceline-verifier-main")["spec"]

    @property
    def replicas(self) -> int:
        return self.verifiers["replicas"]

    @property
    def passwords(self) -> dict[str, tuple[str, str]]:
        """The Secret and the data of each password that routers refer to."""
        (router,) = self.get("deployment/it-paceline-router")["spec"]["template"]["spec"]["containers"]
        references = (one["valueFrom"]["secretKeyRef"] for one in router["env"] if one["name"].endswith("_PASSWORD"))
        return {ref["key"]: (ref["name"], self.get("secret", ref["name"])["data"][ref["key"]]) for ref in references}

    def settled_pod(self, server: str) -> str:
        """Wait for a Redis server's rollout, and return its pod's uid."""
        self.kubectl("rollout", "status", f"statefulset/it-paceline-{server}", f"--timeout={PATIENCE_S}s")
        (pod,) = self.ready_pods(server)
        return pod.resource["metadata"]["uid"]


@pytest.fixture
def idle() -> Iterator[IdleRelease]:
    release = IdleRelease(layout.NAME, f"idle-{uuid.uuid4().hex[:8]}", None)
    release.kubectl("create", "namespace", release.namespace)
    release.apply("ResourceQuota", "no-pods", spec={"hard": {"pods": 0}})
    yield release
    release.kubectl("delete", "nodes", "--selector=role=routers")
    release.kubectl("delete", "namespace", release.namespace, "--wait=false")


def test_the_api_server_accepts_every_example() -> None:
    for example in helm.EXAMPLES:
        core = [o for o in helm.objects_of(example) if not o["apiVersion"].startswith(CUSTOM) and o["kind"] != "Pod"]
        options = "--dry-run=server", "--validate=strict", "--warnings-as-errors"
        helm.run("kubectl", "create", *options, "--filename=-", stdin="\n".join(map(json.dumps, core)))


@pytest.fixture
def apply_idle(idle: IdleRelease) -> Callable[..., str]:
    """Install or upgrade the release, and return Helm's notes and the verifiers' pod spec."""

    def apply(chart: Path, *options: str) -> str:
        notes = idle.helm("upgrade", "--install", "it", chart, *options)
        return notes + json.dumps(idle.verifiers["template"]["spec"])

    return apply


def chart_of(release: str, folder: Path) -> Path:
    unpack_release(release, ["deploy/helm/paceline"], folder)
    return folder / "deploy/helm/paceline"


def test_an_upgrade_from_0_4_keeps_the_engine_and_the_drafters(apply_idle: Callable[..., str], tmp_path: Path) -> None:
    assert "-cuda" in apply_idle(chart_of(RELEASE_0_4, tmp_path), ON_GPU)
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


def test_the_access_mode_of_the_models_claim_is_looked_up(idle: IdleRelease, apply_idle: Callable[..., str]) -> None:
    for mode in ("ReadWriteMany", "ReadWriteOnce"):
        name = f"models-{mode.lower()}"
        spec = {"accessModes": [mode], "resources": {"requests": {"storage": "1Gi"}}}
        idle.apply("PersistentVolumeClaim", name, spec=spec)
        assert ("podAffinity" in apply_idle(CHART, f"--set=pool.models.claim={name}")) == (mode == "ReadWriteOnce")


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


def test_a_surge_router_is_scheduled_where_its_audit_volume_is_attached(idle: IdleRelease) -> None:
    def nodes_of_routers() -> list[str]:
        selector, output = "app.kubernetes.io/component=router", "jsonpath={.items[*].spec.nodeName}"
        return idle.kubectl("get", "pods", f"--selector={selector}", f"--output={output}").split()

    for name in ("a", "b"):
        metadata = {"name": name, "labels": {"kubernetes.io/hostname": name, "role": "routers"}}
        idle.apply("Node", name, metadata=metadata, status={"allocatable": {"cpu": 8, "memory": "64Gi", "pods": 9}})
    size, modes = {"storage": "1Gi"}, {"accessModes": ["ReadWriteOnce"]}
    idle.apply(
        "PersistentVolume", idle.namespace, spec=modes | {"capacity": size, "csi": {"driver": "d", "volumeHandle": "h"}}
    )
    bound = {"name": "audit", "annotations": {"pv.kubernetes.io/bind-completed": "yes"}}
    spec = modes | {"resources": {"requests": size}, "volumeName": idle.namespace, "storageClassName": ""}
    idle.apply("PersistentVolumeClaim", "audit", metadata=bound, spec=spec)
    settings = "router.auditClaim=audit,router.nodeSelector.role=routers,pool.scaling.replicas=0,drafts.main=null"
    settings += ",router.scaling.replicas=1"
    idle.kubectl("delete", "resourcequota", "no-pods")
    idle.upgrade(settings)
    until_blocking(nodes_of_routers, "the first router's node")
    ready = {"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}}
    idle.kubectl("patch", "pod", idle.pods("router")[0].name, "--subresource=status", f"--patch={json.dumps(ready)}")
    idle.upgrade(f"{settings},image.tag=next")
    until_blocking(lambda: len(nodes_of_routers()) == 2, "the surge router's node")
    assert len(set(nodes_of_routers())) == 1


@pytest.mark.parametrize("zones", [{"a": "1", "b": "1", "c": "2"}, {"a": "", "c": ""}], ids=["zones", "no zones"])
def test_routers_are_spread_although_one_node_has_more_room(idle: IdleRelease, zones: dict[str, str]) -> None:
    for name, zone in zones.items():
        labels = {"kubernetes.io/hostname": name, "role": "routers"}
        labels |= {"topology.kubernetes.io/zone": zone} if zone else {}
        room = {"cpu": 2, "memory": "4Gi"} if name == "c" else {"cpu": 64, "memory": "256Gi"}
        idle.apply("Node", name, metadata={"name": name, "labels": labels}, status={"allocatable": room | {"pods": 9}})
    idle.kubectl("delete", "resourcequota", "no-pods")
    servers = "redis.mode=none,state.mode=external,state.urlSecret=state"
    idle.upgrade(f"router.nodeSelector.role=routers,router.scaling.replicas=2,pool.scaling.replicas=0,{servers}")

    def nodes() -> list[str]:
        return [name for pod in idle.pods("router") if (name := pod.resource["spec"].get("nodeName"))]

    until_blocking(lambda: len(nodes()) == 2, "the routers' nodes")
    assert nodes().count("c") == 1


def test_a_cluster_without_a_default_storage_class_is_refused(idle: IdleRelease) -> None:
    (is_default,) = STORAGE_CLASS["metadata"]["annotations"]
    idle.kubectl("annotate", "storageclass", CLASS_NAME, f"{is_default}=false", "--overwrite")
    try:
        with pytest.raises(ToolError, match=f"state.storageClass: .* no default StorageClass .* one of {CLASS_NAME},"):
            idle.upgrade("")
        idle.upgrade(f"state.storageClass={CLASS_NAME}")
    finally:
        idle.kubectl("annotate", "storageclass", CLASS_NAME, f"{is_default}=true", "--overwrite")


def test_the_administrator_of_a_namespace_is_told_to_name_the_storage_class(idle: IdleRelease) -> None:
    idle.kubectl("create", "rolebinding", "owner", "--clusterrole=cluster-admin", "--user=owner")
    with pytest.raises(ToolError, match=r"state\.storageClass: set it if you may not list StorageClasses"):
        idle.upgrade("", "--kube-as-user=owner")
    idle.upgrade(f"state.storageClass={CLASS_NAME}", "--kube-as-user=owner")


def test_a_change_to_the_states_volume_is_refused_with_steps_that_work(idle: IdleRelease) -> None:
    idle.upgrade("")
    with pytest.raises(ToolError, match=r'state\.storageClass: expected "", which a StatefulSet cannot change'):
        idle.upgrade("state.storageClass=other")
    with pytest.raises(ToolError, match=r"state\.gib: expected 8Gi, .* delete statefulset it-paceline-state`"):
        idle.upgrade("state.gib=16")
    idle.kubectl("delete", "statefulset", "it-paceline-state")
    idle.upgrade("state.gib=16")


@pytest.mark.parametrize("given", [(), ("redis-password",), ("redis-password", "state-password")])
def test_passwords_that_an_existing_secret_lacks_are_generated_once(idle: IdleRelease, given: tuple[str]) -> None:
    idle.apply("Secret", "keys", stringData=dict.fromkeys(given, "given"))
    idle.upgrade("existingSecret=keys")
    first = idle.passwords
    assert {key: secret for key, (secret, _) in first.items()} == {
        key: "keys" if key in given else "it-paceline-passwords" for key in ("redis-password", "state-password")
    }
    idle.upgrade("existingSecret=keys")
    assert idle.passwords == first


@either_apply
@pytest.mark.parametrize("values", ["--reuse-values", "--set=redis.mode=trial", "--set=redis.memoryMib=64"])
def test_neither_an_upgrade_from_0_6_nor_its_rollback_restarts_the_server_with_its_budgets(
    idle: IdleRelease, values: str, apply: str, tmp_path: Path
) -> None:
    idle.kubectl("delete", "resourcequota", "no-pods")
    idle.helm("install", "it", chart_of(RELEASE_0_6, tmp_path), f"--set=redis.mode=trial,{NO_SERVICES}", apply)
    before = idle.settled_pod("redis")
    idle.upgrade(NO_SERVICES, values)
    assert idle.settled_pod("redis") == before
    assert idle.get("service/it-paceline-cache")["spec"]["clusterIP"] != "None"
    idle.helm("rollback", "it")
    assert idle.settled_pod("redis") == before


@pytest.mark.parametrize(("options", "servers"), [((), ["redis", "state"]), (("--reuse-values",), ["state"])])
def test_an_upgrade_from_0_6_starts_servers_that_its_secret_has_no_password_for(
    idle: IdleRelease, options: tuple[str], servers: list[str], tmp_path: Path
) -> None:
    idle.kubectl("delete", "resourcequota", "no-pods")
    idle.apply("Secret", "keys")
    idle.helm("install", "it", chart_of(RELEASE_0_6, tmp_path), f"--set=existingSecret=keys,{NO_SERVICES}")
    idle.helm("upgrade", "it", CHART, *options)
    assert sorted(idle.passwords) == [f"{server}-password" for server in servers]
    for server in servers:
        assert idle.settled_pod(server)
