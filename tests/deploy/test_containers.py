"""The commands of the compose file and of the chart, run as plain processes, serve a chat request."""

import json
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest
from paceline.router.audit.reading import read_responses
from paceline_client import Client, Speculation

from tests.deploy import helm
from tests.deploy.helm import DEPLOY, Object, containers, pod_specs
from tests.deploy.pods import Pod, secret_of
from tests.support.pki import Authority
from tests.support.waiting import PATIENCE_S, until_blocking

pytestmark = [pytest.mark.e2e, pytest.mark.model]

PodFactory = Callable[[Iterable[str]], dict[str, Pod]]


@pytest.fixture
def make_pods(tmp_path: Path) -> Iterator[PodFactory]:
    """Return a factory of named pods, each with its own loopback address."""
    with ExitStack() as stack:

        def make(names: Iterable[str]) -> dict[str, Pod]:
            hosts = {name: f"127.14.{hash(tmp_path) % 256}.{number}" for number, name in enumerate(names, 1)}
            pods = {name: Pod(tmp_path / name, address, hosts) for name, address in hosts.items()}
            if "it-paceline-redis" in hosts:
                hosts["it-paceline-cache"] = hosts["it-paceline-redis"]  # its second Service
            for pod in pods.values():
                stack.callback(pod.stop, 0)
            return pods

        yield make


def wait_while_running(pods: Iterable[Pod], condition: Callable[[], object]) -> None:
    """Wait for a condition, and fail if a started pod exits."""
    started = [pod for pod in pods if pod.process is not None]

    def reached() -> object:
        for pod in started:
            pod.assert_running()
        return condition()

    until_blocking(reached, "the cluster to get ready")


@pytest.mark.fleet
@pytest.mark.parametrize(
    ("model", "draft"),
    [("", "SmolLM2-135M-Instruct-dspark"), ("HuggingFaceTB/SmolLM2-360M-Instruct", "SmolLM2-135M-Instruct")],
)
def test_the_compose_services_serve_a_chat(
    model: str, draft: str, make_pods: PodFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as shell:
        shell.setenv("PACELINE_CLUSTER_TOKEN", "a-token-of-a-cluster")
        shell.setenv("MODEL", model)
        config_json = helm.run("docker-compose", "--file", DEPLOY / "docker/compose.yaml", "config", "--format", "json")
    services, stages = json.loads(config_json)["services"], (DEPLOY / "docker/Dockerfile").read_text()
    pods = make_pods(services)
    for name, service in services.items():
        if "build" in service or name == "redis":  # the others are for monitoring
            entry = "build" in service and re.search(
                rf"(?s) AS {service['build']['target']}\n.*?ENTRYPOINT (.*?\])", stages
            )
            entrypoint = service.get("entrypoint") or (json.loads(entry[1]) if entry else ())
            for volume in service.get("volumes", ()):
                if volume["type"] == "bind":
                    pods[name].bind(Path(volume["source"]), volume["target"])
            patience = ["--set=draft_deadline_ms=60000"] if name == "router" else []
            pods[name].start([*entrypoint, *service["command"], *patience], service.get("environment", {}))
    wait_while_running(pods.values(), lambda: all(text in pods["router"].log for text in ("READY", "draft worker")))
    with Client(f"{pods['router'].address}:9000") as client:
        until_blocking(lambda: client.models()[0].drafts, "a draft worker")
        chat = [{"role": "user", "content": "What is the capital of France?"}]
        response = client.generate(messages=chat, temperature=0.0, max_tokens=24, speculation=Speculation("fixed", 4))
    assert "Paris" in response.text
    assert response.tokens[0].verifier_model_id == (model or "SmolLM2-135M-Instruct")
    assert draft in {token.proposer_model_id for token in response.tokens}
    for name, port in (("router", 8000), ("verifier", 9001), ("draft", 9001)):  # as its Prometheus does
        httpx.get(f"http://{pods[name].address}:{port}/metrics", trust_env=False).raise_for_status()


def test_the_charts_pods_pass_the_helm_test_over_tls(make_pods: PodFactory, tmp_path: Path) -> None:
    """Runs the cpu-demo example with TLS on every hop, without an API server. test_kubernetes.py uses one."""
    router = {"tlsSecret": "door", "waitForWorkersSeconds": 0, "auditClaim": "a", "guardrails": {"version": "7"}}
    changes = {"registry": "redis", "tls": {"mode": "secrets"}, "jaeger": {}, "router": router}
    objects, authority = helm.rendered(helm.values_of("cpu-demo") | changes), Authority()
    for role in ("router", "verifier", "draft"):
        authority.role(tmp_path, role)
        objects.append(secret_of(f"it-paceline-tls-{role}", tmp_path / role))
    authority.issue(tmp_path / "door", "it-paceline-router")
    objects.append(secret_of("door", tmp_path / "door"))

    def find(kind: str, name: str) -> Object:
        return next(obj for obj in objects if (obj["kind"], obj["metadata"]["name"]) == (kind, name))

    specs = {obj["metadata"]["name"]: spec for obj in objects for spec in pod_specs(obj)}
    pods, test_spec = make_pods(specs), specs.pop("it-paceline-test")
    specs["it-paceline-state"]["containers"][0]["command"].remove("127.0.0.1")  # which these pods share
    (pods["it-paceline-state"].folder / "data").mkdir()
    for name, spec in specs.items():
        *init_containers, main = containers(spec)
        for container in init_containers:
            assert pods[name].run(spec, container, find).wait(PATIENCE_S) == 0, pods[name].log
        pods[name].run(spec, main, find)
    service_containers = {
        pods[name]: spec["containers"][0] for name, spec in specs.items() if not name.endswith(("redis", "state"))
    }
    wait_while_running(pods.values(), lambda: all("READY" in pod.log for pod in service_containers))
    probes = [
        (pod, container[f"{kind}Probe"])
        for pod, container in service_containers.items()
        for kind in ("liveness", "readiness")
    ]
    wait_while_running(pods.values(), lambda: all(pod.probe(probe) for pod, probe in probes))
    test_pod = pods["it-paceline-test"]
    assert test_pod.run(test_spec, test_spec["containers"][0], find).wait(PATIENCE_S) == 0, test_pod.log
    assert re.match(r"SmolLM2-135M-Instruct: \S", test_pod.log)
    (audited,) = read_responses(pods["it-paceline-router"].folder / "audit/log", bool)
    assert audited.request["guardrails"].startswith("7@")
    assert all(token.fingerprint or token.drafter != "dspark" for token in audited.tokens())
