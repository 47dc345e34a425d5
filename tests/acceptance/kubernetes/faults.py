"""Verifiers fail, or the release is upgraded, under streams."""

import signal
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from tests.acceptance.kubernetes.cluster import Bars, Cluster, Pod, Skipped, wait_for
from tests.acceptance.kubernetes.load import failures, summary
from tests.acceptance.kubernetes.release import Release
from tests.acceptance.kubernetes.state import num_served
from tests.deploy.helm import ToolError

MODEL = {"pool.model": "fake:step_ms=30,eos=0"}
STREAMS = {"num_clients": 12, "max_tokens": 200}
REPLACEMENT_S = 60
# Without cgroup v2 the kernel kills only a container's largest process, so each of these is smaller than the verifier.
_USE_UP_MEMORY = """
import os, time
for _ in range(32):
    if not os.fork():
        memory = b"x" * 2**26
        break
time.sleep(60)
"""


def _use_up_memory(cluster: Cluster, pod: Pod) -> None:
    with suppress(ToolError):  # it ends with the container
        cluster.execute(pod.name, "python", "-c", _USE_UP_MEMORY)


def _busy_verifier(release: Release) -> Pod:
    pod = min(release.cluster.ready_pods("verifier"), key=lambda pod: pod.container["restartCount"])
    wait_for(lambda: release.num_sessions(pod), f"sessions on {pod.name}")
    return pod


def verifier_faults(release: Release) -> Bars:
    """Verifiers are deleted, run out of memory, and are killed and frozen, under load."""
    cluster = release.cluster
    release.use(MODEL | {"pool.scaling.min": 2, "verifiers.main.resources.limits.memory": "2Gi"})
    faults: dict[str, Callable[[Pod], None]] = {"out of memory": partial(_use_up_memory, cluster)}
    if cluster.node:
        faults["killed"] = partial(cluster.signal, number=signal.SIGKILL)
        faults["frozen"] = partial(cluster.signal, number=signal.SIGSTOP)
    else:
        print("skipped: killed and frozen verifiers, which need the node's container runtime")
    bars = {}
    with release.clients.running("streams", with_http=True, **STREAMS) as load:
        load.wait_for_more(STREAMS["num_clients"])  # the baselines
        for name, fault in faults.items():
            pod, started = _busy_verifier(release), time.time()
            fault(pod)
            restarted = cluster.restarted(pod)
            reason, elapsed_s = restarted.last_exit["reason"], time.time() - started
            load.wait_for_more(STREAMS["num_clients"])
            stall_s = max(record.get("stall_s", 0) for record in load.records if record["end"] > started)
            print(f"{name}: {reason}, ready after {elapsed_s:.0f} s; longest stall {stall_s:.1f} s")
            if name == "out of memory":
                bars["the kernel kills it for its memory:"] = reason == "OOMKilled"
                # The kubelet delays repeated restarts, so the next faults need two pods that have had none.
                wait_for(partial(release.num_sessions, restarted), "sessions on the restarted verifier")
                cluster.delete_pod(restarted)
                release.settle()
                print("deleted: replaced")
            elif name == "frozen":
                bars["a frozen verifier is replaced within a minute:"] = elapsed_s <= REPLACEMENT_S
    print(summary(load.records, "streams over the SDK and HTTP"))
    return bars | {"every stream completes with the same text:": not failures(load.records)}


def upgrade(release: Release) -> Bars:
    """An upgrade from the last release's chart and images."""
    if release.previous is None:
        raise Skipped("it needs the last release's images; name them with --previous-repository")
    settings, budget = MODEL | {"pool.models.fetch": False, "redis.mode": "trial"}, 200
    release.use(settings, release.previous)
    key = release.add_key(responses_per_month=budget)
    num_before = num_served(release.clients.run("arrivals", key=key, per_s=10, count=budget // 4))
    with (
        release.clients.running("streams", with_http=False, **STREAMS) as load,
        release.clients.running("arrivals", key=key, per_s=0.5) as spending,
    ):
        load.wait_for_more(STREAMS["num_clients"])
        started = time.monotonic()
        release.upgrade(settings)
        print(f"the upgrade took {time.monotonic() - started:.0f} s")
        load.wait_for_more(STREAMS["num_clients"])
    num_during = num_served(spending.records)
    num_after = num_served(release.clients.run("arrivals", key=key, per_s=10, count=budget))
    images = {pod.container["image"] for name in ("router", "verifier") for pod in release.cluster.ready_pods(name)}
    print(summary(load.records, "streams over the SDK"))
    print(f"budget of {budget} responses: {num_before} before, {num_during} during and {num_after} after")
    return {
        "the new images run:": all(image.startswith(f"{release.current.repository}/") for image in images),
        "no SDK response is lost:": not failures(load.records),
        "no usage of the budget is lost:": num_before + num_during + num_after == budget,
    }
