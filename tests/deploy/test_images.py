"""The Dockerfile and the bake file agree with the package, the chart and the libraries in the images."""

import json
import re
import shlex
import tomllib
from pathlib import Path
from string import Template

import click
import pytest
from paceline.cli.main import paceline
from paceline.vllm_adapter.release import SUPPORTED_RELEASES
from torch._native.common_utils import check_native_jit_disabled

from tests.deploy import helm
from tests.deploy.helm import DEPLOY, ROOT, containers, objects_of, pod_specs

DOCKERFILE = (DEPLOY / "docker/Dockerfile").read_text()
BASE_IMAGES = dict(re.findall(r"(?m)^ARG (\w+_IMAGE)=(\S+)", DOCKERFILE.partition("\nFROM ")[0]))
STAGES = {
    name: (Template(base).substitute(BASE_IMAGES), instructions)
    for base, name, instructions in re.findall(r"(?ms)^FROM (\S+) AS (\S+)\n(.*?)(?=^FROM |\Z)", DOCKERFILE)
}


def instructions_of(stage: str) -> str:
    """Return the instructions of a stage, after those of the stages beneath it."""
    base, instructions = STAGES[stage]
    return (instructions_of(base) if base in STAGES else "") + instructions


def environment_of(stage: str) -> dict[str, str]:
    lines = re.findall(r"(?m)^ENV (.*)", instructions_of(stage))
    return dict(pair.split("=", 1) for line in lines for pair in shlex.split(line))


def test_the_extra_the_image_the_makefile_and_the_adapter_name_the_same_vllm_releases() -> None:
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    assert f"vllm>={SUPPORTED_RELEASES[0]},<={SUPPORTED_RELEASES[-1]}" in extras["vllm"]
    assert STAGES["verifier-vllm"][0] in [f"docker.io/vllm/vllm-openai:v{release}" for release in SUPPORTED_RELEASES]
    assert f"\nVLLM := {' '.join(SUPPORTED_RELEASES)}\n" in (ROOT / "Makefile").read_text()


def test_every_base_image_is_a_build_argument_that_names_its_registry() -> None:
    assert {base for base, _ in STAGES.values()} - STAGES.keys() == set(BASE_IMAGES.values())
    assert all(image.startswith("docker.io/") for image in BASE_IMAGES.values())  # buildah assumes no registry


def test_stages_copy_the_wheel_because_buildah_cannot_mount_a_cached_one() -> None:
    installing = [stage for stage, (_, instructions) in STAGES.items() if "/wheel/*.whl" in instructions]
    assert installing
    assert all("COPY --from=wheel /wheel /wheel\n" in instructions_of(stage) for stage in installing)


@pytest.mark.parametrize("stage", ["serve", "serve-vllm"])
def test_the_single_container_takes_the_arguments_of_serve_and_keeps_models_on_its_volume(stage: str) -> None:
    _, name, *options = json.loads(re.findall(r"(?m)^ENTRYPOINT (.*)", instructions_of(stage))[-1])
    serve = paceline.get_command(click.Context(paceline), name)
    parameters = serve.make_context(name, [*options, "Qwen/Qwen3-8B", "--verifiers", "2"]).params
    assert (parameters["host"], parameters["verifiers"]) == ("0.0.0.0", 2)
    assert all(environment_of(stage)[variable].startswith("/models/") for variable in ("PACELINE_HOME", "HF_HOME"))
    assert re.findall(r"(?m)^USER (.*)", instructions_of(stage))[-1] == "10001:10001"


def test_every_image_of_the_examples_is_built_from_a_stage_that_runs_its_service() -> None:
    bake = (DEPLOY / "docker/docker-bake.hcl").read_text()
    built = {
        (service, variant): stage
        for service, variant, stage in re.findall(r'service = "(\w+)", variant = "(\w+)", stage = "([\w-]+)"', bake)
    }
    specs = pod_specs(list(map(objects_of, helm.EXAMPLES)))
    images = " ".join(container["image"] for spec in specs for container in containers(spec))
    used = set(re.findall(r"paceline/(\w+):[\d.]+-?(\w*)", images))
    assert ("verifier", "vllm") in used
    for service, variant in used:
        _, instructions = STAGES[built[service, variant or "cpu"]]
        assert f'ENTRYPOINT ["python", "-m", "paceline.{service}"]' in instructions


@pytest.mark.parametrize("stage", ["verifier", "draft"])
def test_torch_compiles_no_kernels_in_images_without_a_compiler(stage: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("TORCH_DISABLE_NATIVE_JIT", raising=False)
    for name, value in environment_of(stage).items():
        monkeypatch.setenv(name, value)
    assert check_native_jit_disabled.__wrapped__()  # torch caches the result when it is imported


@pytest.mark.parametrize("stage", ["verifier", "draft"])
def test_workers_find_the_driver_where_gke_mounts_it(stage: str) -> None:
    assert "/usr/local/nvidia/lib64" in environment_of(stage)["LD_LIBRARY_PATH"].split(":")


@pytest.mark.fleet
def test_the_guides_command_builds_only_the_cpu_images_for_one_architecture(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    guide = (ROOT / "docs/guides/kubernetes.md").read_text()
    ((platforms, arguments),) = re.findall(r"(?m)^PLATFORMS=(\S+) docker buildx (.*)", guide)
    monkeypatch.chdir(ROOT)
    environment = {"PLATFORMS": platforms, "DOCKER_CONFIG": tmp_path, "DOCKER_HOST": f"unix://{tmp_path}/no-engine"}
    for name, value in (environment | {"REPOSITORY": "r", "TAG": "t"}).items():
        monkeypatch.setenv(name, str(value))
    targets = json.loads(helm.run("docker-buildx", *shlex.split(arguments), "--print"))["target"].values()
    assert all((target["platforms"], target["args"]) == ([platforms], {"DEVICE": "cpu"}) for target in targets)
    specs = pod_specs(helm.rendered(helm.values_of("cpu-demo") | {"image": {"repository": "r", "tag": "t"}}))
    images = {container["image"] for spec in specs for container in containers(spec)}
    assert {tag for target in targets for tag in target["tags"]} == {name for name in images if name.startswith("r/")}
