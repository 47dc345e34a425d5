"""Starts what the chart renders for each GPU example, and the container guide's command, on interpreted vLLM.

Each has its own command line, environment and volumes, and a tiny model of its architecture under the real name. Only
what a CPU needs is added: vLLM's CPU arguments, a short context, and at most two ranks. Services find each other
through the cache's Redis, without TLS.
"""

import asyncio
import json
import os
import re
import shutil
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import pytest
import torch
import transformers
import yaml
from paceline.common.types.params import SamplingParams
from paceline.engine.backends.cpu import native
from paceline.engine.loader.cache_folder import cache_root
from paceline.local import vllm_launch
from paceline_client import AsyncClient, Client, Speculation

from tests.deploy import helm
from tests.deploy.helm import DEPLOY, containers, named, pod_specs
from tests.deploy.pods import Pod, secret_files
from tests.deploy.test_containers import wait_while_running
from tests.support.mock_hub import mock_hub
from tests.support.waiting import PATIENCE_S, until, until_blocking
from tests.unit.drafters.hidden_folder import demo_drafter, demo_eagle
from tests.unit.local.gpu_kit import card, write_nvidia_smi
from tests.vllm.cpu_settings import CPU_ARGS
from tests.vllm.head_kit import save_mtp
from tests.vllm.kit import TINY, reference_tokens, save_tiny

pytestmark = pytest.mark.timeout(5 * PATIENCE_S)

QWEN3 = transformers.Qwen3Config(**TINY, head_dim=32)
PROMPT = list(b"abbaababbbaabaab")
BIAS = {ord("a"): 30.0, ord("b"): 30.0}  # a text of two letters, in which lookups always find something
SAMPLING = {"temperature": 5.0, "top_k": 2, "top_p": 1.0, "seed": 5, "max_tokens": 400, "ignore_eos": True}
WITHOUT_KUBERNETES = {"registry": "redis", "tls": {"mode": "none"}, "existingSecret": ""}
WITHOUT_KUBERNETES |= {"redis": {"mode": "bundled"}, "state": {"mode": "bundled"}}


class Rehearsal(NamedTuple):
    example: str
    verifiers: str = "main"  # this and the next name pools
    drafts: str = "main"
    drafter: str = "ngram"


REHEARSALS = [
    Rehearsal("one-gpu"),
    Rehearsal("qwen3-dspark", drafter="dspark"),
    Rehearsal("llama-70b-eagle3", drafter="eagle3"),
    Rehearsal("deepseek-v3", drafter="head"),
    Rehearsal("two-tenants", "support", "qwen", "model"),
    Rehearsal("two-tenants", "research"),
]


class ImagePod(Pod):
    """Unlike other tests' pods, it has none of this machine's models and caches."""

    inherited_variables = ()

    def _spawn(self, command, environment):
        return super()._spawn(command, {**environment, "HOME": str(self.folder)})


class DraftPod(ImagePod):
    """Has compiled CPU kernels, as an image does. Compiling them would use up most of the wait for readiness."""

    def _spawn(self, command, environment):
        native.kernels(torch.float32, torch.device("cpu"))
        home = Path(environment.get("PACELINE_HOME", self.folder / ".cache/paceline"))
        home.mkdir(parents=True, exist_ok=True)
        for kernels in cache_root().glob("kernels-*"):
            if not (home / kernels.name).exists():
                (home / kernels.name).symlink_to(kernels)
        return super()._spawn(command, environment)


@pytest.fixture
def hub(tmp_path, monkeypatch):
    for name in [name for name in os.environ if name.startswith(("HF_", "PACELINE_HOME"))]:
        monkeypatch.delenv(name)
    with mock_hub() as hub:
        monkeypatch.setenv("HF_ENDPOINT", hub.endpoint)
        monkeypatch.setenv("NO_PROXY", "*")
        yield hub


def publish(name, hub, root):
    """Put a tiny model on the hub, or on the claim if its name is a path. Return its folder and transformers' model."""
    folder = root / "claim" / name.removeprefix("/models/") if name.startswith("/") else root / "hub" / name
    folder.parent.mkdir(parents=True, exist_ok=True)
    if "DeepSeek" in name:
        head = save_mtp(root)
        model = head.target
        shutil.move(head.folder, folder)
    else:
        model = save_tiny(folder, QWEN3 if "Qwen3" in name else None)
    hub.add(name, {file.name: file.read_bytes() for file in folder.iterdir()})
    return folder, model


def rendered(case, *, fetch):
    values = helm.values_of(case.example) | WITHOUT_KUBERNETES
    values["router"] = values.get("router", {}) | {"waitForWorkersSeconds": 0}
    values["router"]["config"] = values["router"].get("config", {}) | {"draft_deadline_ms": 60_000}
    pool = values.setdefault("verifiers", {}).setdefault(case.verifiers, {})
    pool["models"] = pool.get("models", {}) | {"claim": "models", "fetch": fetch}
    return helm.rendered(values)


def cpu_settings(config):
    """Return the options that move a worker's models from its GPUs to the CPU."""
    settings = []
    engine = config.get("engine") or {}
    if engine.get("name") == "vllm" or engine.get("device") == "cuda":
        args = engine.get("vllm", {}).get("args", [])
        ranks = min(2, vllm_launch.num_ranks(args))
        args = [*args, *CPU_ARGS, f"--tensor-parallel-size={ranks}", "--no-enable-expert-parallel"]
        settings += ["engine.name=vllm", "engine.device=cpu", f"engine.vllm.args={json.dumps(args)}"]
    if config.get("hidden"):
        settings += ["hidden.device=cpu", "hidden.dtype=float32", f"hidden.wait_ms={1e3 * PATIENCE_S}"]
    return [f"--set={setting}" for setting in settings]


def start(pod, objects, name, secrets, gpus):
    def find(kind, full_name):
        found = (obj for obj in (*secrets, *objects) if (obj["kind"], obj["metadata"]["name"]) == (kind, full_name))
        return next(found)

    (spec,) = (spec for obj in objects if obj["metadata"]["name"] == f"it-paceline-{name}" for spec in pod_specs(obj))
    *init_containers, main = containers(spec)
    with pytest.MonkeyPatch.context() as node:
        node.setenv("PATH", str(gpus), prepend=os.pathsep)
        node.delenv("CUDA_VISIBLE_DEVICES")
        for container in init_containers:
            assert pod.run(spec, container, find).wait(PATIENCE_S) == 0, pod.log
    if name.startswith(("verifier", "draft")):
        planned = pod.folder / "plan/config.yaml"
        text = (
            planned.read_text() if planned.exists() else find("ConfigMap", f"it-paceline-{name}")["data"]["config.yaml"]
        )
        main = main | {"command": [*main["command"], *cpu_settings(yaml.safe_load(text))]}
    elif name == "state":
        main["command"].remove("127.0.0.1")  # which these pods share
        (pod.folder / "data").mkdir()
    pod.run(spec, main, find)


def files_in(folder):
    return {path: path.lstat().st_mtime_ns for path in folder.rglob("*")}


def test_every_gpu_example_is_rehearsed():
    pools = {
        (example, name.removeprefix("verifier-"))
        for example in helm.EXAMPLES
        for name, config in named(helm.objects_of(example), "ConfigMap").items()
        if name.startswith("verifier-")
        and yaml.safe_load(config["data"]["config.yaml"])["engine"].get("name") == "vllm"
    }
    assert pools == {(case.example, case.verifiers) for case in REHEARSALS}


@pytest.mark.parametrize("case", REHEARSALS, ids=lambda case: f"{case.example}-{case.verifiers}")
def test_a_replica_that_started_online_drains_into_one_that_started_offline(case, hub, tmp_path):
    online, offline = rendered(case, fetch=True), rendered(case, fetch=False)
    verifier, draft = f"verifier-{case.verifiers}", f"draft-{case.drafts}"
    configs = {
        name: yaml.safe_load(named(online, "ConfigMap")[name]["data"]["config.yaml"]) for name in (verifier, draft)
    }
    (claim := tmp_path / "claim").mkdir()
    folder, model = publish(configs[verifier]["engine"]["model"], hub, tmp_path)
    if draft_model := (configs[draft]["engine"] or {}).get("model"):
        publish(draft_model, hub, tmp_path)
    for checkpoint in configs[verifier]["projectors"]:
        save = demo_eagle if case.drafter == "eagle3" else demo_drafter
        save(claim / checkpoint.removeprefix("/models/"), name=str(folder))
    secrets = [*named(online, "Secret").values()]
    secrets.append({"kind": "Secret", "metadata": {"name": "hugging-face"}, "data": {"token": "dG9rZW4="}})
    ranks = vllm_launch.num_ranks(configs[verifier]["engine"].get("vllm", {}).get("args", ()))
    write_nvidia_smi(tmp_path, [card(80)] * ranks)

    names = ("state", "redis", "router", draft, verifier, "offline")
    hosts = {f"it-paceline-{name}": f"127.15.{hash(tmp_path) % 256}.{number}" for number, name in enumerate(names, 1)}
    hosts["it-paceline-cache"] = hosts["it-paceline-redis"]
    kinds = dict.fromkeys(names, ImagePod) | {draft: DraftPod}
    pods = {name: kind(tmp_path / name, hosts[f"it-paceline-{name}"], hosts) for name, kind in kinds.items()}
    with ExitStack() as stack:
        for pod in pods.values():
            stack.callback(pod.stop, 0)
            (pod.folder / "models").symlink_to(claim)
        for name in names[:-1]:
            start(pods[name], online, name, secrets, tmp_path)
        wait_while_running(pods.values(), lambda: all("READY" in pods[name].log for name in names[2:-1]))
        hub.repositories.clear()
        before = files_in(claim)
        start(pods["offline"], offline, verifier, secrets, tmp_path)
        wait_while_running(pods.values(), lambda: "READY" in pods["offline"].log)
        assert files_in(claim) == before, "the claim is mounted read-only"
        api_key = secret_files(secrets[0])["api-key"]
        streams = asyncio.run(drain_during_streams(f"{pods['router'].address}:9000", api_key, case, pods[verifier]))
    assert "draining; sessions left: 1" in pods[verifier].log
    assert "compiling" not in pods[draft].log
    for chunks in streams:
        tokens = [token.id for chunk in chunks for token in chunk.tokens]
        params = SamplingParams(**SAMPLING | {"max_tokens": len(tokens)}, logit_bias=tuple(BIAS.items()))
        assert tokens == reference_tokens(model, PROMPT, params)
        assert sum(chunk.verified for chunk in chunks) > 0


async def drain_during_streams(address, api_key, case, pod):
    """Run a response on each of two verifiers, and stop one. Return their chunks until a little after that."""
    streams = [], []

    async def read(client, chunks):
        speculation = Speculation("fixed", 3, case.drafter)
        async with client.stream(PROMPT, **SAMPLING, logit_bias=BIAS, speculation=speculation) as response:
            async for chunk in response:
                chunks.append(chunk)

    async def until_each_has(counts):
        def reached():
            for reader in readers:
                assert not reader.done(), reader.result()
            return all(len(chunks) >= count for chunks, count in zip(streams, counts, strict=True))

        await until(reached, "both responses to advance")

    with Client(address, api_key=api_key) as client:
        await asyncio.to_thread(
            until_blocking, lambda: any(m.verifiers == 2 and m.drafts for m in client.models()), "all workers"
        )
    async with AsyncClient(address, api_key=api_key) as client:
        readers = [asyncio.create_task(read(client, chunks)) for chunks in streams]
        await until_each_has((4, 4))
        pod.process.terminate()
        assert await asyncio.to_thread(pod.process.wait, PATIENCE_S) == 0, pod.log
        await until_each_has([len(chunks) + 3 for chunks in streams])
        for reader in readers:
            reader.cancel()
        await asyncio.gather(*readers, return_exceptions=True)
    return streams


def test_the_container_guides_command_serves_online_and_then_offline(hub, tmp_path):
    stage = (DEPLOY / "docker/Dockerfile").read_text().partition(" AS serve-vllm\n")[2].partition("\nFROM ")[0]
    variables = dict(pair.split("=") for line in re.findall(r"(?m)^ENV (.*)", stage) for pair in line.split())
    variables = {name: value.replace("/models", str(tmp_path / "volume")) for name, value in variables.items()}
    entrypoint = json.loads(re.search(r"ENTRYPOINT (.*)", stage)[1])
    _, model = publish("Qwen/Qwen3-8B", hub, tmp_path)
    sampling = SAMPLING | {"max_tokens": 24}
    expected = reference_tokens(model, PROMPT, SamplingParams(**sampling, logit_bias=tuple(BIAS.items())))
    for number, network in enumerate(({}, {"HF_HUB_OFFLINE": "1"})):
        pod = ImagePod(tmp_path / str(number), f"127.15.{hash(tmp_path) % 256}.{number + 1}", {})
        command = [
            *entrypoint,
            "Qwen/Qwen3-8B",
            "--engine=vllm",
            "--set=router.draft_deadline_ms=60000",
            "--",
            *CPU_ARGS,
        ]
        pod.start(command, variables | network | {"VLLM_API_KEY": "a-key-of-twenty-letters"})
        try:
            wait_while_running([pod], lambda pod=pod: "paceline ready" in pod.log)
            with Client(f"{pod.address}:9000", api_key="a-key-of-twenty-letters") as client:
                speculation = Speculation("fixed", 3, "ngram")
                response = client.generate(PROMPT, **sampling, logit_bias=BIAS, speculation=speculation)
        finally:
            pod.stop()
        assert [token.id for token in response.tokens] == expected
        assert any(token.proposer_model_id for token in response.tokens)
        hub.repositories.clear()
