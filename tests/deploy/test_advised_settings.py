"""Helm and llama.cpp accept what ``paceline advise --emit`` writes. `make parsers` installs both."""

import shutil
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest
import yaml
from paceline.common.config.draft import DraftConfig
from paceline.common.config.loading import expand_env, parse
from paceline.common.config.verifier import VerifierConfig
from paceline.drafters.selection import auto_model, default_drafter, draft_weights, drafter_names
from paceline.evaluation.advisor.advice import DrafterOption, Method, Target
from paceline.local.spec import SHIPPED

from tests.deploy import helm
from tests.deploy.helm import Object, ToolError, named
from tests.support.waiting import PATIENCE_S
from tests.unit.evaluation.advisor.emit_kit import (
    AWKWARD,
    CHECKPOINTS,
    DRAFT,
    METHODS,
    TARGET,
    candidate_of,
    emitted,
    shell_words,
)


def render(values: str) -> list[Object]:
    manifest = helm.run("helm", "template", "it", helm.CHART, "--values", "-", stdin=values)
    return list(filter(None, yaml.load_all(manifest, yaml.CSafeLoader)))


def config_of(objects: list[Object], name: str) -> Object:
    values = yaml.safe_load(named(objects, "ConfigMap")[name]["data"]["config.yaml"])
    return expand_env(values, {"POD_IP": "127.0.0.1", "CPUS": "1", "REDIS_URL": "", "STATE_REDIS_URL": ""})


@pytest.mark.parametrize(
    ("target", "method"),
    [
        (target, method)
        for target in (replace(TARGET, weights="int8"), replace(TARGET, engine="vllm"))
        for method in (None, *METHODS)
        if (target.engine, method) != ("vllm", "self")
    ],
)
def test_the_chart_serves_the_candidate(target: Target, method: Method | None, tmp_path: Path) -> None:
    objects = render(emitted("helm", candidate_of(method, tmp_path), target).text)
    verifier = parse(VerifierConfig, config_of(objects, "verifier-main"))
    engine = verifier.engine
    assert (engine.model, engine.weights, engine.name) == (target.model, target.weights, target.engine)
    assert verifier.projectors == ((f"/models/drafters/{method}",) if method in CHECKPOINTS else ())
    if method is None:
        assert "draft-main" not in named(objects, "Deployment")
        return
    draft = parse(DraftConfig, config_of(objects, "draft-main"))
    assert default_drafter(draft) == "auto"
    assert "ngram" in drafter_names(draft)
    assert auto_model(draft) == {"ngram": "", "self": "model"}.get(method, method)
    assert (draft.loaded_engine and draft.loaded_engine.model) == {"model": DRAFT, "self": target.model}.get(method)
    assert (draft_weights(draft) == "int4") == (method == "self")
    assert draft.target == (target.model if draft.loaded_engine else "")
    if method in CHECKPOINTS:
        assert (draft.hidden.checkpoint, draft.hidden.target) == (*verifier.projectors, target.model)
    assert ((draft.engine or draft.hidden).device == "cuda") == (target.engine == "vllm" and method != "ngram")


def test_local_folders_are_read_from_a_claim(tmp_path: Path) -> None:
    folder = AWKWARD.replace("\x85", "")  # the chart's own conversions between JSON and YAML fold this line break
    target = Target(f"{tmp_path}/{folder}@layers=2", AWKWARD)
    objects = render(emitted("helm", DrafterOption("draft", "model", f"{tmp_path}/b/{folder}"), target).text)
    for name, model in {"verifier-main": f"{folder}@layers=2", "draft-main": f"drafters/{folder}"}.items():
        assert config_of(objects, name)["engine"]["model"] == f"/models/{model}"
        volumes = named(objects, "Deployment")[name]["spec"]["template"]["spec"]["volumes"]
        assert {"name": "models", "persistentVolumeClaim": {"claimName": "models"}} in volumes


def test_the_shipped_drafter_comes_from_the_image() -> None:
    text = emitted("helm", DrafterOption("shipped", "dspark", str(SHIPPED["demo"])), Target("demo", "demo")).text
    checkpoint = helm.values_of("cpu-demo")["pool"]["drafter"]["checkpoint"]
    assert config_of(render(text), "draft-main")["hidden"]["checkpoint"] == checkpoint
    assert "claim" not in text


def test_helm_refuses_a_wrong_key(tmp_path: Path) -> None:
    with pytest.raises(ToolError, match="'weight' not allowed"):
        render(
            emitted("helm", candidate_of("self", tmp_path), replace(TARGET, weights="int8")).text.replace(
                "weights:", "weight:"
            )
        )


def llama_server(text: str, *more: str, folder: Path) -> subprocess.CompletedProcess[str]:
    program, *arguments = shell_words(text)
    # Not from PATH, because the options change between builds.
    executable = shutil.which(program, path=helm.ROOT / ".tools/llama/bin")
    if executable is None:
        pytest.skip("llama.cpp is not installed; `make parsers` installs it")
    command = [executable, *arguments, *more]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=PATIENCE_S, check=False)


@pytest.mark.parametrize("method", [None, "ngram", "model", "self"])
def test_llama_cpp_gets_as_far_as_opening_the_model(method: Method | None, tmp_path: Path) -> None:
    text = emitted("llama.cpp", candidate_of(method, tmp_path)).text
    # It sometimes exits before it has written its last log lines.
    results = (llama_server(text, "--host", f"{attempt}.sock", folder=tmp_path) for attempt in range(5))
    assert any("failed to open GGUF file './large-BF16.gguf'" in result.stdout + result.stderr for result in results)


def test_llama_cpp_accepts_files_on_the_hub(tmp_path: Path) -> None:
    text = emitted(
        "llama.cpp", DrafterOption("small", "model", "owner/small:Q8_0"), Target("owner/large:Q8_0", "id")
    ).text
    assert "--spec-draft-hf" in text
    # Options are handled in order, so the last one ends the program before any download.
    assert llama_server(text, "--version", folder=tmp_path).returncode == 0


@pytest.mark.parametrize(("right", "wrong"), [("--spec-draft-n-max", "--draft-max"), ("draft-simple", "draft-dspark")])
def test_llama_cpp_refuses_a_wrong_option(right: str, wrong: str, tmp_path: Path) -> None:
    text = emitted("llama.cpp", candidate_of("model", tmp_path)).text.replace(right, wrong)
    result = llama_server(text, "--version", folder=tmp_path)
    assert result.returncode == 1
    assert "error while handling argument" in result.stderr
