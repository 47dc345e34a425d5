"""``helm install``, ``test`` and ``upgrade`` against a real control plane, under client load."""

from __future__ import annotations

import asyncio
import base64
import json
from collections import Counter
from collections.abc import Callable, Iterator

import pytest
from paceline_client import AsyncClient

from tests.acceptance.chaos.probes import ProbeClient, ResponseOutcome, sdk_sender
from tests.deploy import helm
from tests.deploy.control_plane import NETWORK, Kubelet, control_plane
from tests.deploy.helm import CHART, Object
from tests.deploy.test_chart import CUSTOM, with_value
from tests.waiting import PATIENCE_S, until

pytestmark = [pytest.mark.e2e, pytest.mark.fleet]

SMALL: Object = {
    "pool": {"model": "fake:step_ms=50,eos=0", "models": {"fetch": False}, "resources": {"requests": {"cpu": "1"}}},
    "router": {"preStopSeconds": 1, "drainSeconds": 1},
}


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
    return AsyncClient("ipv4:" + ",".join(f"{NETWORK}.{number}:9100" for number in range(10, 30)), api_key=key)


@pytest.mark.usefixtures("kubelet")
def test_the_api_server_accepts_every_example() -> None:
    for example in helm.EXAMPLES:
        core = [o for o in helm.objects_of(example) if not o["apiVersion"].startswith(CUSTOM) and o["kind"] != "Pod"]
        options = "--dry-run=server", "--validate=strict", "--warnings-as-errors"
        helm.run("kubectl", "create", *options, "--filename=-", stdin="\n".join(map(json.dumps, core)))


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
        await upgrade(SMALL, "--set=router.config.grpc_port=9100", "--set=image.tag=next")
        await until(load.done, "the old router to end")
        assert [(model.verifiers, model.drafts) for model in await client.models()] == [(1, 1)]
    outcomes = Counter(response.outcome for probe in probes for response in probe.responses)
    assert set(outcomes) == {ResponseOutcome.IDENTICAL}
    assert set(kubelet.history[:2]) == {"verifier starts", "draft starts"}
    assert kubelet.history[-1] == "router ends"
    record_property(
        "helm upgrade", f"{', '.join(kubelet.history)}; {outcomes[ResponseOutcome.IDENTICAL]} responses, all unchanged"
    )


async def test_two_autoscalers_elect_one_leader_that_scales_with_the_charts_role(kubelet: Kubelet) -> None:
    values = with_value(SMALL, "verifiers.main.scaling", {"owner": "autoscaler", "min": 2})
    options = "--set=router.config.grpc_port=9100", "--set=image.tag=next"
    await upgrade(SMALL, *options)
    kubelet.hosts["it-paceline-routers"] = kubelet.hosts["it-paceline-router"]
    await upgrade(with_value(values, "autoscaler.config.goals.interval_s", 1), *options)
    await until(lambda: kubelet.history[-1] == "verifier starts", "a second verifier")
    events = kubelet.call("GET", "events?fieldSelector=reason=Load")["items"]
    assert [event["message"].partition(":")[0] for event in events] == ["scale verifiers to 2 (load)"]
    logs = [path.read_text() for path in kubelet.folder.glob("*autoscaler*/log")]
    assert sorted("no change" in log or "(load)" in log for log in logs) == [False, True]
