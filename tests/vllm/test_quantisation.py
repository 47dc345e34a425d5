"""FP8 weights and an FP8 KV cache. The kernels are torch's and our stand-ins, so this shows only that they fit in."""

import json
from contextlib import closing

import pytest
import torch
from paceline.common.types.params import SamplingParams
from paceline.engine.round_engine import BatchUpdate, Grant, NewRequest
from safetensors.torch import save_file

from tests.vllm.kit import load_here, save_tiny, verifier_config

FP8 = torch.float8_e4m3fn
PROMPT = tuple(range(40, 80))


def quantise(folder, model):
    """Rewrite the checkpoint with a scale for each matrix, and round ``model`` likewise."""
    weights = dict(model.state_dict())
    scale = max(weight.abs().max() for name, weight in weights.items() if "_proj" in name) / torch.finfo(FP8).max
    for name in [name for name in weights if "_proj" in name]:
        rounded = (weights[name] / scale).to(FP8)
        weights[name].copy_(rounded.float() * scale)
        weights |= {
            name: rounded,
            f"{name}_scale": scale.clone(),
            name.replace("weight", "input_scale"): torch.tensor(0.1),
        }
    save_file(weights, folder / "model.safetensors")
    config = json.loads((folder / "config.json").read_text())
    config["quantization_config"] = {"quant_method": "fp8", "activation_scheme": "static"}
    (folder / "config.json").write_text(json.dumps(config))


def test_fp8_weights_and_cache_pass_the_probe_and_stay_near_the_float_model(tmp_path):
    model = save_tiny(tmp_path)
    quantise(tmp_path, model)
    with closing(load_here(verifier_config(tmp_path, "--dtype=bfloat16", "--kv-cache-dtype=fp8")).engine) as engine:
        assert (engine.info.numerics["quantization"], engine.info.numerics["kv_cache_dtype"]) == ("fp8", "fp8")
        request = NewRequest(1, PROMPT, len(PROMPT), SamplingParams(0.0, max_tokens=1, logprobs=5))
        engine.update(BatchUpdate(added=[request], grants=[Grant(1, 1)]))
        [first] = engine.step().details[1].scores.samples
    expected = model(torch.tensor([PROMPT])).logits[0, -1].log_softmax(-1)
    assert first.top_logprobs == pytest.approx(expected[list(first.top_ids)].tolist(), abs=1.0)
    assert expected.argmax() in first.top_ids
