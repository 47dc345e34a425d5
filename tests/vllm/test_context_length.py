"""A KV cache that is smaller than the model's context shortens the context instead of preventing the start."""

from contextlib import closing

import pytest
from paceline.common.config.verifier import TargetEngineConfig, VerifierConfig, VllmConfig
from paceline.engine.loader.resolver import LocalModel
from paceline.vllm_adapter import loading

from tests.vllm.cpu_settings import CPU_ARGS
from tests.vllm.kit import save_tiny


@pytest.mark.parametrize(("given", "lengths"), [((), [128]), (("--max-model-len=-1",), range(129, 225))])
def test_the_default_is_rounded_down_so_that_replicas_agree(tmp_path, given, lengths):
    save_tiny(tmp_path)
    args = [arg for arg in CPU_ARGS if not arg.startswith("--max-model-len")]
    vllm = VllmConfig(args=(*args, "--block-size=32", "--num-gpu-blocks-override=7", *given))
    config = VerifierConfig(engine=TargetEngineConfig(name="vllm", model=str(tmp_path), vllm=vllm))
    lines = []
    with closing(loading.start(config, LocalModel(tmp_path, "tiny"), progress=lines.append)) as engine:
        assert engine.info.context_length in lengths
        assert f"memory limits the context to {engine.info.context_length} of" in lines[-1]
