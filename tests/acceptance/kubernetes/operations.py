"""What an operator does: install, evict, revoke a key, make a mistake, and uninstall."""

import json
import time
from contextlib import suppress

from tests.acceptance.kubernetes.cluster import Bars, Cluster, Pod, wait_for
from tests.acceptance.kubernetes.load import failures, summary
from tests.acceptance.kubernetes.release import NAME, TIMEOUT, Release
from tests.acceptance.kubernetes.state import SETTINGS
from tests.deploy.helm import ToolError

MISSING_DIGEST = "sha256:" + 64 * "0"
STATE_CLAIM = "persistentvolumeclaim/data-paceline-state-0"
_OF_KUBERNETES = {"configmap/kube-root-ca.crt", "serviceaccount/default"}
_GARBAGE_COLLECTION_S = 90.0


def _leftovers(cluster: Cluster) -> set[str]:
    kinds = set(cluster.kubectl("api-resources", "--namespaced", "--verbs=delete", "--output=name").split())
    kinds -= {"events", "events.events.k8s.io"}
    return (
        set(cluster.kubectl("get", ",".join(kinds), "--selector=check!=own", "--output=name").split()) - _OF_KUBERNETES
    )


def install(release: Release) -> Bars:
    """Install, get an answer, and uninstall."""
    cluster, started = release.cluster, time.monotonic()
    release.remove()
    release.use(SETTINGS)
    print(f"installed in {time.monotonic() - started:.0f} s")
    answer = cluster.helm("test", NAME, "--logs", TIMEOUT)
    print(summary(records := release.clients.run("arrivals", per_s=10, count=10), "requests"))
    wait_for(lambda: cluster.get("leases")["items"], "an autoscaler to lead")
    release.uninstall()
    with suppress(TimeoutError):
        wait_for(lambda: _leftovers(cluster) == {STATE_CLAIM}, "the pods to end", _GARBAGE_COLLECTION_S)
    print(f"left after the uninstall: {', '.join(sorted(left := _leftovers(cluster)))}")
    return {
        "`helm test` prints an answer:": "\nfake" in answer,
        "the Service answers:": not failures(records),
        "only the state's claim is left:": left == {STATE_CLAIM},
    }


def _evict(cluster: Cluster, pod: Pod) -> bool:
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod.name}}
    path = f"/api/v1/namespaces/{cluster.namespace}/pods/{pod.name}/eviction"
    try:
        cluster.kubectl("create", f"--raw={path}", "--filename=-", stdin=json.dumps(eviction))
    except ToolError as error:
        if "disruption budget" not in str(error):
            raise
        return False
    return True


def eviction(release: Release) -> Bars:
    """Both routers are evicted at once, as by a node's drain, under streams."""
    release.use(SETTINGS)
    with release.clients.running("streams", num_clients=8, max_tokens=50, with_http=True) as load:
        load.wait_for_more(16)
        evicted = [_evict(release.cluster, pod) for pod in release.cluster.pods("router")]
        release.settle()
    print(summary(load.records, "streams over the SDK and reused HTTP connections"))
    return {
        "the second eviction is refused:": evicted == [True, False],
        "no stream fails or is reset:": not failures(load.records),
    }


def no_verifier(release: Release) -> Bars:
    """The only verifier is replaced without a spare pod."""
    settings = SETTINGS | {"pool.strategy.rollingUpdate": {"maxSurge": 0, "maxUnavailable": 1}}
    release.use(SETTINGS)
    with release.clients.running("arrivals", per_s=2) as load:
        # An image that cannot start keeps the pool empty for as long as the check needs.
        release.upgrade(settings | {"verifiers.main.digest": MISSING_DIGEST}, wait=False)
        wait_for(lambda: len(failures(load.refresh())) >= 40, "refusals")
        num_routers = len(release.cluster.ready_pods("router"))
        release.upgrade(SETTINGS)
        load.wait_for_more(5)
    print(summary(load.records, "requests on new connections"))
    return {
        "the routers stay ready:": num_routers == 2,
        "each refusal is a 503 with Retry-After:": all(
            r["status"] == 503 and r["retry_after"] for r in failures(load.records)
        ),
        "the new verifier answers:": not load.records[-1]["error"],
    }


def bad_rollouts(release: Release) -> Bars:
    """Upgrades with a verifier image that does not exist, and with routers that find no verifier."""
    cluster = release.cluster
    release.use(SETTINGS)

    def serving() -> set[str]:
        return {pod.name for name in ("router", "verifier") for pod in cluster.ready_pods(name)}

    def new_router(condition: str) -> Pod | None:
        pods = (pod for pod in cluster.pods("router") if pod.name not in before and not pod.is_terminating)
        return next((pod for pod in pods if pod.container.get(condition)), None)

    before = serving()
    with release.clients.running("arrivals", per_s=2) as load:
        bad_image = {"verifiers.main.digest": MISSING_DIGEST, "router.podAnnotations.revision": "bad"}
        release.upgrade(SETTINGS | bad_image, wait=False)
        surge = wait_for(lambda: new_router("name"), "a new router")

        def is_waiting() -> bool:
            with suppress(ToolError):
                return "waiting for paceline-verifier-main" in cluster.kubectl(
                    "logs", surge.name, "-c", "wait-for-workers"
                )
            return False

        wait_for(is_waiting, "the new router to wait for the verifiers")
        bars = {"a missing image leaves the old pods serving:": serving() == before}
        release.upgrade(SETTINGS | {"router.config.registry.selector": "nothing=here"}, wait=False)
        wait_for(lambda: new_router("started"), "a new router to start")
        time.sleep(15)  # for several readiness probes
        bars["so do routers that find no verifier:"] = serving() == before
        release.upgrade(SETTINGS)
    print(summary(load.records, "requests"))
    return bars | {"no request fails:": not failures(load.records)}


def autoscalers(release: Release) -> Bars:
    """The autoscaler takes over a fixed pool, and is restarted."""
    cluster = release.cluster
    release.use(SETTINGS | {"pool.scaling.owner": "fixed", "pool.scaling.replicas": 2})
    verifiers = {pod.name for pod in cluster.ready_pods("verifier")}

    def num_deciding() -> int:
        return sum(
            cluster.kubectl("logs", pod.name).count("no change") >= 3 for pod in cluster.ready_pods("autoscaler")
        )

    for interval_s in (1, 1.1):  # a new configuration restarts the autoscalers
        release.upgrade(SETTINGS | {"autoscaler.config.goals.interval_s": interval_s})
        wait_for(num_deciding, "three decisions")
    return {
        "one of the two decides:": (num_deciding(), len(cluster.ready_pods("autoscaler"))) == (1, 2),
        "the pool keeps its pods:": {pod.name for pod in cluster.ready_pods("verifier")} == verifiers,
    }


def keys(release: Release) -> Bars:
    """`paceline status` in a router's pod, and a key that is removed from the Secret."""
    release.use(SETTINGS)
    status = release.cluster.execute(release.cluster.ready_pods("router")[0].name, "paceline", "status")
    key = release.add_key()
    started = time.monotonic()
    release.revoke_key(key)
    print(f"both routers refused the revoked key after {(elapsed_s := time.monotonic() - started):.0f} s")
    return {"`paceline status` names the model:": "fake" in status, "the key ends within 2 minutes:": elapsed_s <= 120}
