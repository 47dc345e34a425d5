"""A Qwen3.5 model that comes from a GGUF file keeps its head's layer and the precision of its states."""

import transformers
from paceline.vllm_adapter import arguments
from paceline.vllm_adapter.missing_settings import as_mapping, with_missing_settings
from vllm.config import SpeculativeConfig
from vllm.transformers_utils.config import get_config

from tests.vllm.kit import TINY


def overrides_for(folder, *args):
    layers = {"num_hidden_layers": 2, "layer_types": ["linear_attention", "full_attention"]}
    transformers.Qwen3_5TextConfig(**TINY | layers, architectures=["Qwen3_5ForCausalLM"]).save_pretrained(folder)
    return with_missing_settings(folder, arguments.parse(args, folder).hf_overrides)


def test_the_target_and_its_head_get_the_original_settings(tmp_path):
    overrides = overrides_for(tmp_path, "--spec-method=mtp")
    target = get_config(tmp_path, False, hf_overrides_fn=overrides)
    head = get_config(tmp_path, False, hf_overrides_fn=SpeculativeConfig.compose_draft_hf_overrides(overrides))
    assert target.mamba_ssm_dtype == "float32"
    assert (head.model_type, head.mtp_num_hidden_layers) == ("qwen3_5_mtp", 1)


def test_the_numerics_class_gets_the_settings_and_no_memory_address(tmp_path):
    overrides = overrides_for(tmp_path)
    assert callable(overrides)
    assert str(as_mapping(overrides)) == "{'mamba_ssm_dtype': 'float32', 'mtp_num_hidden_layers': 1}"


def test_the_users_overrides_win(tmp_path):
    overrides = overrides_for(tmp_path, '--hf-overrides={"mamba_ssm_dtype": "bfloat16"}')
    assert overrides == {"mamba_ssm_dtype": "bfloat16", "mtp_num_hidden_layers": 1}
