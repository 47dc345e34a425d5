"""The commands of the compose file and of the chart, started together without Docker, answer a chat."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest
from paceline.audit.reading import read_responses
from paceline_client import Client, Speculation

from tests.deploy import helm
from tests.deploy.helm import DEPLOY, Object, containers, pod_specs
from tests.deploy.pods import Pod, secret_of
from tests.pki import Authority
from tests.waiting import PATIENCE_S, until_blocking

pytestmark = [pytest.mark.e2e, pytest.mark.model]

Pods = Callable[[Iterable[str]], dict[str, Pod]]


@pytest.fixture
def pods_of(tmp_path: Path) -> Iterator[Pods]:
    """Pods by name, each at a loopback address of its own."""
    with ExitStack() as stack:

        def made(names: Iterable[str]) -> dict[str, Pod]:
            hosts = {name: f"127.14.{hash(tmp_path) % 256}.{number}" for number, name in enumerate(names, 1)}
            pods = {name: Pod(tmp_path / name, address, hosts) for name, address in hosts.items()}
            for pod in pods.values():
                stack.callback(pod.stop, 0)
            return pods

        yield made


def while_they_run(pods: Iterable[Pod], holds: Callable[[], object]) -> None:
    started = [pod for pod in pods if pod.process is not None]

    def reached() -> object:
        for pod in started:
            pod.assert_running()
        return holds()

    until_blocking(reached, "the cluster to get ready")


@pytest.mark.fleet
def test_compose(pods_of: Pods, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as shell:
        shell.setenv("PACELINE_CLUSTER_TOKEN", "a-token-of-a-cluster")
        read = helm.run("docker-compose", "--file", DEPLOY / "docker/compose.yaml", "config", "--format", "json")
    services, stages = json.loads(read)["services"], (DEPLOY / "docker/Dockerfile").read_text()
    pods = pods_of(services)
    for name, service in services.items():
        if "build" in service or name == "redis":  # the others only watch
            entry = "build" in service and re.search(
                rf"(?s) AS {service['build']['target']}\n.*?ENTRYPOINT (.*?\])", stages
            )
            pods[name].start(
                [*(json.loads(entry[1]) if entry else ()), *service["command"]], service.get("environment", {})
            )
    while_they_run(pods.values(), lambda: all(words in pods["router"].log for words in ("READY", "draft worker")))
    with Client(f"{pods['router'].address}:9000") as client:
        until_blocking(lambda: client.models()[0].drafts, "a draft worker")
        chat = [{"role": "user", "content": "What is the capital of France?"}]
        answer = client.generate(messages=chat, temperature=0.0, max_tokens=24, speculation=Speculation("fixed", 4))
    assert "Paris" in answer.text
    assert answer.speculation.drafted_tokens
    for name, port in (("router", 8000), ("verifier", 9001), ("draft", 9001)):  # as its Prometheus does
        httpx.get(f"http://{pods[name].address}:{port}/metrics", trust_env=False).raise_for_status()


def test_chart(pods_of: Pods, tmp_path: Path) -> None:
    """The demo's, with TLS on every hop. It has no API server: test_kubernetes has."""
    router = {"tlsSecret": "door", "waitForWorkersSeconds": 0, "auditClaim": "a", "guardrails": {"version": "7"}}
    changes = {"registry": "redis", "tls": {"mode": "secrets"}, "jaeger": {}, "router": router}
    objects, authority = helm.rendered(helm.values_of("cpu-demo") | changes), Authority()
    for role in ("router", "verifier", "draft"):
        authority.role(tmp_path, role)
        objects.append(secret_of(f"it-paceline-tls-{role}", tmp_path / role))
    authority.issue(tmp_path / "door", "it-paceline-router")
    objects.append(secret_of("door", tmp_path / "door"))

    def find(kind: str, name: str) -> Object:
        return next(each for each in objects if (each["kind"], each["metadata"]["name"]) == (kind, name))

    specs = {each["metadata"]["name"]: spec for each in objects for spec in pod_specs(each)}
    pods, test = pods_of(specs), specs.pop("it-paceline-test")
    for name, spec in specs.items():
        *first, main = containers(spec)
        for container in first:
            assert pods[name].run(spec, container, find).wait(PATIENCE_S) == 0, pods[name].log
        pods[name].run(spec, main, find)
    ours = {pods[name]: spec["containers"][0] for name, spec in specs.items() if "redis" not in name}
    while_they_run(pods.values(), lambda: all("READY" in pod.log for pod in ours))
    probes = [(pod, each[f"{kind}Probe"]) for pod, each in ours.items() for kind in ("liveness", "readiness")]
    while_they_run(pods.values(), lambda: all(pod.probe(probe) for pod, probe in probes))
    asking = pods["it-paceline-test"]
    assert asking.run(test, test["containers"][0], find).wait(PATIENCE_S) == 0, asking.log
    assert re.match(r"SmolLM2-135M-Instruct: \S", asking.log)
    (audited,) = read_responses(pods["it-paceline-router"].folder / "audit/log", bool)
    assert audited.request["guardrails"].startswith("7@")
    assert all(token.fingerprint or token.drafter != "dspark" for token in audited.tokens())
