"""The README's Helm command works with the README's scaling policy."""

import shlex

import yaml

from tests.deploy.helm import ROOT, named, run
from tests.unit.documentation.pages import README, blocks


def test_the_readme_installs_an_autoscaler_with_its_targets(tmp_path):
    [values] = blocks(README, "yaml")
    (tmp_path / "values.yaml").write_text(values)
    [command] = [block for block in blocks(README, "sh") if block.startswith("helm install paceline ")]
    _, _, _, chart, *options = shlex.split(command)
    options = [tmp_path / word if word == "values.yaml" else word for word in options]

    objects = list(filter(None, yaml.safe_load_all(run("helm", "template", "it", ROOT / chart, *options))))

    config = yaml.safe_load(named(objects, "ConfigMap")["autoscaler"]["data"]["config.yaml"])
    assert config["goals"]["ttft_ms"] == 2000
    assert config["goals"]["itl_ms"] == 75
    assert config["goals"]["verifiers"]["max"] == 8
