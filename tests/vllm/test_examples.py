"""vLLM accepts the arguments of the chart's examples, and agrees with the chart about GPUs and writable folders."""

import json
import subprocess
import sys
from pathlib import Path

import yaml
from paceline.common.config.loading import expand_env, parse
from paceline.common.config.verifier import VerifierConfig
from paceline.vllm_adapter import arguments

from tests.deploy import helm
from tests.deploy.helm import Object, named, objects_of, rendered
from tests.deploy.test_vllm_pools import GPU, vllm_pool
from tests.vllm.cpu_settings import CPU_ENV

PRINT_FOLDERS = """
import json
from torch._inductor.runtime.cache_dir_utils import default_cache_dir
from triton import knobs
from vllm import envs
print(json.dumps([envs.VLLM_CACHE_ROOT, envs.VLLM_CONFIG_ROOT, knobs.cache.dir, default_cache_dir()]))
"""


def vllm_verifiers(objects: list[Object]) -> list[tuple[VerifierConfig, Object]]:
    """Return the configuration and the container of each pool that runs vLLM."""
    found = []
    for name, deployment in named(objects, "Deployment").items():
        if name.startswith("verifier-"):
            (container,) = deployment["spec"]["template"]["spec"]["containers"]
            values = yaml.safe_load(named(objects, "ConfigMap")[name]["data"]["config.yaml"])
            config = parse(VerifierConfig, expand_env(values, {variable["name"]: "1" for variable in container["env"]}))
            if config.engine.name == "vllm":
                found.append((config, container))
    return found


def num_ranks(config: VerifierConfig) -> int:
    args = arguments.parse(config.engine.vllm.args, Path())
    return args.tensor_parallel_size * args.prefill_context_parallel_size


def test_vllm_accepts_the_examples_and_each_rank_gets_a_gpu() -> None:
    ranks_by_model = {}
    for example in helm.EXAMPLES:
        for config, container in vllm_verifiers(objects_of(example)):
            ranks = num_ranks(config)
            (devices,) = (count for name, count in container["resources"]["limits"].items() if "nvidia.com/" in name)
            assert int(devices) == ranks, example
            ranks_by_model[Path(config.engine.model).name] = ranks
    assert ranks_by_model.items() >= {"Qwen3-8B": 1, "Llama-3.3-70B-Instruct": 4, "DeepSeek-V3.1": 8}.items()


def test_the_chart_reads_every_spelling_of_the_gpu_count_as_vllm_does() -> None:
    spellings = [
        ["--tensor-parallel-size", "2"],
        ["--tensor_parallel_size=4"],
        ["--tensor-parallel", "2"],
        ["-tp", "8", "--enforce-eager", "-tp=2"],
        ["-tp=2", "--prefill-context-parallel-size=2"],
        ["-tp=4", "--decode-context-parallel-size=2"],
    ]
    pools = {f"pool-{index}": vllm_pool(*spelling) for index, spelling in enumerate(spellings)}
    verifiers = vllm_verifiers(rendered({"verifiers": pools}))
    in_chart = [int(container["resources"]["limits"][GPU]) for _, container in verifiers]
    assert in_chart == [num_ranks(config) for config, _ in verifiers] == [2, 4, 2, 2, 4, 4]


def test_compiled_code_is_cached_in_a_writable_volume() -> None:
    ((_, container),) = vllm_verifiers(objects_of("llama-70b-eagle3"))
    environment = CPU_ENV | {variable["name"]: variable.get("value", "") for variable in container["env"]}
    # A new process, because Triton reads HOME when it is imported.
    output = subprocess.check_output([sys.executable, "-c", PRINT_FOLDERS], env=environment, text=True)
    writable = [mount["mountPath"] for mount in container["volumeMounts"] if not mount.get("readOnly")]
    for folder in json.loads(output.splitlines()[-1]):
        assert any(Path(folder).is_relative_to(mount) for mount in writable), folder
