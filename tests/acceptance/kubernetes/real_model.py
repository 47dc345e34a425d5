"""Real weights: the README's model with Jaeger and Prometheus, and the Kubernetes guide's values."""

import json
import re
import urllib.parse
from collections import Counter
from contextlib import suppress

import yaml
from huggingface_hub import constants
from paceline.engine.loader import names, resolver

from tests.acceptance.kubernetes import load
from tests.acceptance.kubernetes.cluster import Bars, wait_for
from tests.acceptance.kubernetes.release import NAME, README_VALUES, TIMEOUT, Release, Settings
from tests.deploy.helm import DEPLOY, ROOT, Object, ToolError, values_of
from tests.node.images import PROMETHEUS_IMAGE

MODEL = README_VALUES["pool"]["model"]  # its automatic draft is the demo model
QUESTION = "What is the capital of France? Say a little about it."
MAX_ATTEMPTS = 10
GUIDE = ROOT / "docs/guides/kubernetes.md"


def download() -> None:
    for model in (MODEL, names.DEMO):
        resolver.resolve(model)


def _models(release: Release) -> Settings:
    """Return the settings with which pods find the models. The node has no route to the hub, so it gets a volume."""
    cluster = release.cluster
    if not cluster.node:
        return {}
    if not cluster.kubectl("get", "persistentvolumeclaim", "models", "--ignore-not-found"):
        spec = {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "5Gi"}}}
        cluster.apply("PersistentVolumeClaim", "models", spec=spec)
        mount = {"name": "models", "mountPath": "/models"}
        container = {"image": release.clients.image, "command": ["sleep", "infinity"], "volumeMounts": [mount]}
        cluster.start_pod("models", container, [{"name": "models", "persistentVolumeClaim": {"claimName": "models"}}])
        hub, repository = constants.HF_HUB_CACHE, f"models--{MODEL.replace('/', '--')}"
        cluster.copy_to("models", "/models/huggingface/hub", "--dereference", "--exclude=blobs", f"-C{hub}", repository)
        demo = resolver.demo_folder()
        cluster.copy_to("models", "/models/paceline/models", "--dereference", f"-C{demo.parent}", demo.name)
    return {"pool.models": {"claim": "models", "fetch": False}}


def _drafted_answer(release: Release, drafter: str) -> Object:
    """Ask until a draft is accepted, because on a busy machine drafts can miss their deadline."""
    for seed in range(MAX_ATTEMPTS):
        (answer,) = release.clients.run("chat", question=QUESTION, seed=seed)
        if any(drafter in model for model in answer["models"]):
            break
    print(f"answer: {answer['text']!r}")
    print("tokens: " + ", ".join(f"{count} by {model}" for model, count in Counter(answer["models"]).items()))
    return answer


def _traced_models(release: Release, response_id: str, num_tokens: int) -> list[str]:
    addresses = "--jaeger=http://paceline-jaeger:16686", "--http=http://paceline-router:8000"
    command = "paceline", "trace", response_id, *addresses, f"--api-key={release.clients.api_key}", "--json"

    def whole_trace() -> list[str]:
        with suppress(ToolError):  # routers export their spans in batches
            tokens = json.loads(release.cluster.execute(load.POD, *command))["tokens"]
            return [token["model"] for token in tokens] if len(tokens) == num_tokens else []
        return []

    return wait_for(whole_trace, f"the trace of {response_id}", 60)


def _check_prometheus(release: Release) -> Bars:
    """Scrape as the chart's monitors would. They need the Prometheus operator."""
    cluster = release.cluster
    ports = {"router": 8000, "verifier": 9001, "draft": 9001, "autoscaler": 9001}
    targets = {name: [f"{pod.address}:{port}" for pod in cluster.ready_pods(name)] for name, port in ports.items()}
    token = {"credentials_file": "/secrets/metrics-token"}
    jobs = [
        {"job_name": f"paceline-{name}", "authorization": token, "static_configs": [{"targets": targets[name]}]}
        for name in ports
    ]
    config = {
        "global": {"scrape_interval": "2s", "evaluation_interval": "2s"},
        "rule_files": ["alerts.yaml"],
        "scrape_configs": jobs,
    }
    files = {"prometheus.yaml": json.dumps(config), "alerts.yaml": (DEPLOY / "prometheus/alerts.yaml").read_text()}
    cluster.apply("ConfigMap", "prometheus", data=files)
    volumes = {
        "config": {"configMap": {"name": "prometheus"}},
        "secrets": {"secret": {"secretName": NAME}},
        "data": {"emptyDir": {}},
    }
    container = {
        "image": PROMETHEUS_IMAGE,
        "args": ["--config.file=/config/prometheus.yaml", "--storage.tsdb.path=/data"],
        "volumeMounts": [{"name": name, "mountPath": f"/{name}"} for name in volumes],
        "readinessProbe": {"httpGet": {"path": "/-/ready", "port": 9090}, "periodSeconds": 1},
    }
    cluster.start_pod("prometheus", container, [{"name": name} | source for name, source in volumes.items()])
    host = cluster.get("pod", "prometheus")["status"]["podIP"]

    def query(expression: str) -> float:
        path = f"/api/v1/query?query={urllib.parse.quote(expression)}"
        (record,) = release.clients.run("get", hosts=[host], port=9090, path=path)
        return sum(float(series["value"][1]) for series in json.loads(record["body"])["data"]["result"])

    num_targets, num_requests = sum(map(len, targets.values())), 10
    wait_for(lambda: query("up") == num_targets, "Prometheus to scrape every pod", 60)
    before = query("paceline_requests_total")
    release.clients.run("arrivals", per_s=2, count=num_requests)
    with suppress(TimeoutError):
        wait_for(lambda: query("paceline_requests_total") - before >= num_requests, "the next scrape", 20)
    counted = query("paceline_requests_total") - before
    print(f"Prometheus scrapes {num_targets} pods, and counted {counted:.0f} of {num_requests} requests")
    cluster.kubectl("delete", "pod", "prometheus")
    return {"Prometheus counts each request once:": counted == num_requests}


def traces(release: Release) -> Bars:
    """The README's model, with Jaeger and Prometheus."""
    release.use(_models(release) | {"jaeger.enabled": True})
    answer = _drafted_answer(release, names.DEMO_MODEL_ID)
    traced, traced_http = (_traced_models(release, answer[name], len(answer["models"])) for name in ("id", "http_id"))
    (verifier, *_) = release.cluster.ready_pods("verifier")
    kernels = set(re.findall(r"kernels/built/(\w+)", release.cluster.execute(verifier.name, "cat", "/proc/1/maps")))
    print(f"the verifier has the image's kernels: {', '.join(kernels) or 'none'}")
    return _check_prometheus(release) | {
        "a draft model is chosen, and writes part of the answer:": any(names.DEMO_MODEL_ID in m for m in traced),
        "HTTP returns the same text as the SDK:": answer["http_text"] == answer["text"],
        "a response's id in Jaeger gives the model of each token:": traced == answer["models"] and all(traced_http),
        "the verifier runs the image's kernels:": bool(kernels),
    }


def guide(release: Release) -> Bars:
    """The guide's trial with the demo model and its drafter, a learner, and too little memory."""
    cluster = release.cluster
    learning = yaml.safe_load(re.findall(r"(?s)\n## Learning from traffic\n.*?```yaml\n(.*?)```", GUIDE.read_text())[0])
    values = values_of("cpu-demo") | (learning if cluster.node else {})  # few default classes have ReadWriteMany
    settings = _models(release) | {"router.scaling.replicas": 1}
    if cluster.node:
        settings |= {
            "learn.storageClass": "",
            "learn.config.tenants": ["*"],
            "learn.resources.requests.memory": "256Mi",
        }
    release.use(settings, values=values)
    answer = _drafted_answer(release, "dspark")
    bars = {
        "`helm test` prints an answer:": f"\n{names.DEMO_MODEL_ID}: " in cluster.helm("test", NAME, "--logs", TIMEOUT),
        "the drafter writes part of the answer:": any("dspark" in model for model in answer["models"]),
    }
    if cluster.node:
        (command,) = re.findall(r"-learner -- (.*)", cluster.helm("get", "notes", NAME))
        status = cluster.execute("deployment/paceline-learner", *command.split())
        bars["the notes' command gives the learner's status:"] = "learning:" in status
    release.upgrade(
        settings | {"verifiers.main.resources": {"requests": {"memory": "256Mi"}, "limits": {"memory": "512Mi"}}},
        values=values,
        wait=False,
    )
    (ended,) = wait_for(
        lambda: [pod.last_exit for pod in cluster.pods("verifier") if pod.last_exit], "a verifier to exit"
    )
    last_line = ["", *ended.get("message", "").strip().splitlines()][-1]
    print(f"with 512 MiB: {ended['reason']}: {last_line}")
    return bars | {"a verifier with too little memory says so:": ended["reason"] == "Error" and "memory" in last_line}
