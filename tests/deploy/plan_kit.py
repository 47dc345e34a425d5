"""Runs ``paceline plan`` and the chart's `plan` containers against a mock hub, whose large models have no weights."""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml
from paceline.common.config.loading import expand_env
from paceline.engine.fake.tokenizer import fake_tokenizer_files

from tests.deploy.helm import Object, ToolError, named
from tests.deploy.pods import Pod
from tests.support.mock_hub import MockHub, mock_hub
from tests.support.waiting import PATIENCE_S
from tests.unit.local.gpu_kit import qwen3_config, write_nvidia_smi

EIGHT_B = "Qwen/Qwen3-8B"
WITH_HEAD = "zai-org/GLM-4.5-Air"
SEVENTY_B = "meta-llama/Llama-3.3-70B-Instruct"
WITHOUT_HEAD = "Qwen/Qwen2.5-32B-Instruct"
SIBLING = "Qwen/Qwen2.5-0.5B-Instruct"
DSPARK = "deepseek-ai/dspark_qwen3_8b_block7"
EAGLE3 = "RedHatAI/Llama-3.3-70B-Instruct-speculator.eagle3"
WEIGHTS = "model-00001-of-00001.safetensors"

_LLAMA = qwen3_config("32B") | {
    "model_type": "llama",
    "num_hidden_layers": 80,
    "hidden_size": 8192,
    "vocab_size": 128256,
    "max_position_embeddings": 131072,
}
_GLM = qwen3_config("8B") | {
    "model_type": "glm4_moe",
    "num_hidden_layers": 46,
    "num_attention_heads": 96,
    "num_nextn_predict_layers": 1,
    "max_position_embeddings": 131072,
}
# Billions of parameters, and configurations that resemble the real ones.
_MODELS = {
    EIGHT_B: (8.19, qwen3_config("8B")),
    DSPARK: (2.4, qwen3_config("8B") | {"num_hidden_layers": 5}),
    WITH_HEAD: (110.5, _GLM),
    SEVENTY_B: (70.55, _LLAMA),
    EAGLE3: (2.4, _LLAMA | {"num_hidden_layers": 1}),
    WITHOUT_HEAD: (32.76, qwen3_config("32B")),
    SIBLING: (0.49, qwen3_config("0.6B")),
}


class Site:
    """A hub, and nodes that start with empty disks."""

    def __init__(self, folder: Path, hub: MockHub, environment: pytest.MonkeyPatch) -> None:
        self.folder = folder
        self.hub = hub
        self.log = ""  # of the latest container
        self._environment = environment
        self.use_new_disk()
        for name, (billions, config) in _MODELS.items():
            tensor = "model.layers.46.eh_proj.weight" if name == WITH_HEAD else "lm_head.weight"
            files = fake_tokenizer_files() | {
                "config.json": json.dumps(config).encode(),
                "model.safetensors.index.json": json.dumps({"weight_map": {tensor: WEIGHTS}}).encode(),
                WEIGHTS: b"weights",
            }
            hub.add(name, files, claimed_sizes={WEIGHTS: int(2e9 * billions)})

    def use_new_disk(self) -> None:
        self.disk = Path(tempfile.mkdtemp(dir=self.folder))
        self._environment.setenv("HF_HOME", str(self.disk))
        self._environment.setenv("PACELINE_HOME", str(self.disk / "paceline"))

    def has_downloaded(self, *names: str) -> None:
        """The weights are sparse files."""
        for name in names:
            repository = self.hub.repositories[name]
            commit = repository.branches["main"]
            folder = self.disk / "hub" / f"models--{name.replace('/', '--')}"
            (snapshot := folder / "snapshots" / commit).mkdir(parents=True)
            (folder / "refs").mkdir()
            (folder / "refs/main").write_text(commit)
            for file, content in repository.commits[commit].items():
                (snapshot / file).write_bytes(content)
            os.truncate(snapshot / WEIGHTS, repository.claimed_sizes[WEIGHTS])

    def has_gpus(self, *cards: Object) -> None:
        write_nvidia_smi(self.folder, cards)

    def python(self, *arguments: str) -> str:
        done = subprocess.run([sys.executable, *arguments], capture_output=True, text=True, check=False)
        if done.returncode:
            raise ToolError(done.stderr)
        return done.stdout

    def values(self, line: str) -> Object:
        return yaml.safe_load(self.python("-m", "paceline.cli.main", "plan", *line.split()))

    def start(self, objects: list[Object], name: str) -> Object:
        """Run a pool's `plan` container, and return the configuration that its worker would read."""

        def find(kind: str, name: str) -> Object:
            return next(obj for obj in objects if (obj["kind"], obj["metadata"]["name"]) == (kind, name))

        spec = pod_of(objects, name)
        pod = Pod(Path(tempfile.mkdtemp(dir=self.folder)), "127.0.0.1", {})
        has_failed = pod.run(spec, spec["initContainers"][0], find).wait(PATIENCE_S)
        self.log = pod.log
        if has_failed:
            raise ToolError(pod.log)
        (worker,) = spec["containers"]
        path = Path(worker["command"][-1])
        (volume,) = (mount["name"] for mount in worker["volumeMounts"] if mount["mountPath"] == str(path.parent))
        values = yaml.safe_load((pod.folder / volume / path.name).read_text())
        return expand_env(values, {"POD_IP": "127.0.0.1", "CPUS": "1", "REDIS_URL": "unexpanded"})


def pod_of(objects: list[Object], name: str) -> Object:
    return named(objects, "Deployment")[name]["spec"]["template"]["spec"]


@pytest.fixture(name="site")
def site_fixture(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    for name in [name for name in os.environ if name.startswith(("HF_", "CUDA_"))]:
        monkeypatch.delenv(name)
    with mock_hub() as hub:
        monkeypatch.setenv("HF_ENDPOINT", hub.endpoint)
        monkeypatch.setenv("NO_PROXY", "127.0.0.1")
        monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
        yield Site(tmp_path, hub, monkeypatch)
