"""Installs the guide's draft model and learner on a model volume, and then again without access to the hub."""

import re
from pathlib import Path

from paceline_client import Generation

from bench.lib.progress import log_elapsed
from tests.acceptance.images_test import checks
from tests.acceptance.images_test.cluster import Cluster
from tests.acceptance.images_test.container_pod import CLAIMS_FOLDER
from tests.deploy.helm import ROOT

GUIDE = ROOT / "docs/guides/kubernetes.md"
SECTIONS = ("Draft models", "Learning from traffic")
CONTAINERS = ("router", "verifier", "draft", "learner")


def check_guide_values(cluster: Cluster, folder: Path, repository: str) -> checks.Bars:
    values = folder / "values.yaml"
    values.write_text("".join(map(_first_yaml_block, SECTIONS)))
    install = (
        f"helm install paceline deploy/helm/paceline --set image.repository={repository} --values {values} "
        "--set pool.models.claim=models --set 'learn.config.tenants={*}' --wait=hookOnly"
    )
    bars, texts = {}, set()
    for label, fetch in (("with a draft model and a learner", "true"), ("offline", "false")):
        log_elapsed(f"installing the chart {label}")
        print(f"\n{label}")
        notes = cluster.shell(f"{install} --set pool.models.fetch={fetch}")
        # Helm would also wait for the learner's claim, which no provisioner binds here.
        cluster.shell("kubectl wait deployment --all --for=jsonpath={.status.readyReplicas} --timeout=15m")
        found, response = _check_release(cluster, notes)
        texts.add(response.text)
        bars |= checks.labelled(label, found | checks.check_stop(cluster, CONTAINERS))
    recorded = any(path.is_file() for path in (folder / CLAIMS_FOLDER).glob("paceline-learner/*/traffic/**/*"))
    return bars | {
        "offline: the answer is the same:": len(texts) == 1,
        "routers record traffic on the learner's volume:": recorded,
    }


def _first_yaml_block(section: str) -> str:
    return str(re.findall(rf"(?s)\n## {section}\n.*?```yaml\n(.*?)```", GUIDE.read_text())[0])


def _check_release(cluster: Cluster, notes: str) -> tuple[checks.Bars, Generation]:
    response = checks.generate(cluster, cluster.api_key(notes), drafter="model")
    (status_command,) = re.findall(r"-learner -- (.*)", notes)
    status = cluster.pod("learner").execute(status_command.split())
    print(f"learner: {' '.join(status.split())}")
    bars = {"the draft model wrote part of the answer:": response.speculation.accepted_tokens > 0}
    test_log = cluster.shell("helm test paceline --logs")
    bars["`helm test` prints the start of the reasoning:"] = bool(re.search(r"(?m)^\S*SmolLM3\S*: \S", test_log))
    for name in CONTAINERS:
        bars |= checks.check_memory(name, cluster.pod(name))
    return bars, response
