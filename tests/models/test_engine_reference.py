"""Loading checks every engine against reference logits from transformers, usually without importing transformers."""

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers
from paceline.common.types.errors import InvalidRequest
from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.backends.cpu import native
from paceline.engine.checks import reference
from paceline.engine.checks.first_load import LoadChecks
from paceline.engine.checks.quality import Distributions, Quality
from paceline.engine.fake.engine import fake_tokenizer_files
from paceline.engine.loader import subprocesses
from paceline.engine.loader.resolver import LocalModel
from paceline.engine.prepare import TorchOptions
from paceline.engine.torch_engine import TorchEngine
from safetensors.torch import load_file, save_file

from tests.models.engine_tiny import COMMON, VOCAB, configs, tiny_model

_OTHERS: dict[str, Any] = {
    "mistral": transformers.MistralConfig(**COMMON, sliding_window=8),
    "olmo2": transformers.Olmo2Config(**COMMON),
    "olmo3": transformers.Olmo3Config(**COMMON, sliding_window=8, layer_types=["sliding_attention", "full_attention"]),
    "phi": transformers.PhiConfig(**{**COMMON, "num_key_value_heads": 4}),
    "granite": transformers.GraniteConfig(**COMMON, logits_scaling=3.0, residual_multiplier=0.5),
    "opt": transformers.OPTConfig(
        vocab_size=VOCAB, hidden_size=48, word_embed_proj_dim=48, num_hidden_layers=2, ffn_dim=80,
        num_attention_heads=4, max_position_embeddings=64, init_std=0.15,
    ),
}  # fmt: skip
FAMILIES = {**configs(), **_OTHERS}


def make_engine(model: Any, weights: str = "") -> TorchEngine:
    """Build an engine, which takes ownership of the model."""
    options = TorchOptions(kv_tokens=512, weights=weights)
    return TorchEngine(model, model_id="tiny", fingerprint="tiny", options=options)


def check(model: Any, folder: Path, weights: str = "") -> Quality | None:
    return LoadChecks(model, TorchOptions(weights=weights), LocalModel(folder, "tiny")).run(make_engine(model, weights))


@pytest.mark.parametrize("family", sorted(FAMILIES))
def test_engines_agree_with_transformers_and_quantisation_has_a_measured_cost(family: str, tmp_path: Path) -> None:
    exact, fine, coarse = (
        check(tiny_model(FAMILIES[family], torch.bfloat16), tmp_path, weights) for weights in ("", "w8a8", "int4")
    )
    assert exact is None
    assert 0 < 3 * fine.kl_divergence < coarse.kl_divergence < 0.2
    assert fine.top_token_agreement > 0.8


def test_the_divergence_is_that_of_the_full_distributions() -> None:
    model = tiny_model(configs()["llama"], torch.float32)
    tokens = reference.prompt(model.config)
    expected = Distributions(model, tokens)
    with torch.no_grad():
        logits = model(tokens[None]).logits[0]
    noisy = logits + 0.3 * torch.randn(logits.shape, generator=torch.Generator().manual_seed(0))
    divergence = (logits.softmax(1) * (logits.log_softmax(1) - noisy.log_softmax(1))).sum(1).mean()
    assert expected.quality(noisy).kl_divergence == pytest.approx(float(divergence), rel=0.05)
    assert expected.quality(logits) == Quality(0.0, 1.0, 64)
    with pytest.raises(InvalidRequest, match="finite logits"):
        expected.quality(logits * torch.inf)


def _zeroed(model: Any) -> None:
    model.model.layers[1].mlp.down_proj.weight.zero_()


def _randomised(model: Any) -> None:
    model.model.layers[1].self_attn.v_proj.weight.normal_(std=0.15)


def _flipped(model: Any) -> None:
    model.model.layers[0].self_attn.q_proj.weight.copy_(model.model.layers[0].self_attn.q_proj.weight.flip(0))


@pytest.mark.parametrize("change", [_zeroed, _randomised, _flipped])
def test_one_wrong_tensor_is_detected(change: Callable[[Any], None], tmp_path: Path) -> None:
    model = tiny_model(configs()["llama"], torch.bfloat16)
    checks = LoadChecks(model, TorchOptions(), LocalModel(tmp_path, "tiny"))
    with torch.no_grad():
        change(model)
    with pytest.raises(InvalidRequest, match="expected the logits that transformers computes"):
        checks.run(make_engine(model))


@pytest.mark.parametrize("weights", ["", "int4"])
def test_a_model_that_differs_from_its_reference_is_refused_even_if_quantised(weights, tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("PACELINE_HOME", str(tmp_path / "home"))
    monkeypatch.setenv(native.KERNELS_ENV, "torch")
    model, files = tiny_model(configs()["llama"], torch.bfloat16), []
    for name in ("right", "wrong"):
        model.save_pretrained(tmp_path / name)
        reference.cached(tmp_path / name, dtype=torch.bfloat16, layers=None)
        files += set((tmp_path / "home" / "references").iterdir()) - set(files)
        with torch.no_grad():
            _flipped(model)
    files[0].replace(files[1])
    with pytest.raises(InvalidRequest, match="expected the logits that transformers computes"):
        load_engine(EngineSpec(str(tmp_path / "wrong"), weights=weights, kv_tokens=64))


def test_cached_reference_logits_avoid_importing_transformers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PACELINE_HOME", str(tmp_path / "home"))
    tiny_model(configs()["llama"], torch.bfloat16).save_pretrained(tmp_path)
    for name, content in fake_tokenizer_files().items():
        (tmp_path / name).write_bytes(content)
    reference.cached(tmp_path, dtype=torch.bfloat16, layers=1)
    code = (
        "import sys\nfrom paceline.engine.assembly import EngineSpec, load_engine\n"
        "engine = load_engine(EngineSpec(sys.argv[1] + '@layers=1', kv_tokens=64)).engine\n"
        "print([name for name in sys.modules if name in ('transformers.modeling_utils', 'torch._dynamo')])\n"
        f"assert engine.info.vocab_size == {VOCAB}\n"
    )
    environment = {**os.environ, native.KERNELS_ENV: "torch"}  # avoids building kernels in the new home
    result = subprocess.run(
        [sys.executable, "-c", code, str(tmp_path)], env=environment, capture_output=True, text=True, check=True
    )
    assert result.stdout == "[]\n"


def test_corrupt_reference_logits_are_recomputed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PACELINE_HOME", str(tmp_path / "home"))
    tiny_model(configs()["llama"], torch.bfloat16).save_pretrained(tmp_path)
    expected = reference.cached(tmp_path, dtype=torch.bfloat16, layers=None)
    (file,) = (tmp_path / "home" / "references").iterdir()
    original = file.read_bytes()
    for content in (original, original[:-50], b"", original[:-1] + bytes([original[-1] ^ 1])):
        file.write_bytes(content)
        assert torch.equal(reference.cached(tmp_path, dtype=torch.bfloat16, layers=None).logits, expected.logits)
        assert file.read_bytes() == original


def test_the_first_load_rejects_a_corrupt_model_with_a_one_line_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PACELINE_HOME", str(tmp_path / "home"))
    tiny_model(configs()["llama"], torch.bfloat16).save_pretrained(tmp_path)
    tensors = load_file(tmp_path / "model.safetensors")
    del tensors["model.norm.weight"]
    save_file(tensors, tmp_path / "model.safetensors", metadata={"format": "pt"})
    with pytest.raises(InvalidRequest, match=r"^.*none for model\.norm\.weight.*$") as raised:
        subprocesses.run_reader(
            "checks.reference", tmp_path, [str(tmp_path), "bfloat16", "all", str(tmp_path / "logits.npy")]
        )
    assert "\n" not in str(raised.value)


@pytest.mark.parametrize("family", ["llama", "qwen3"])
def test_the_reference_text_is_cut_to_a_short_context(family, tmp_path, monkeypatch):
    monkeypatch.setenv(native.KERNELS_ENV, "torch")
    tiny_model(configs()[family], torch.bfloat16).save_pretrained(tmp_path)
    for name, content in fake_tokenizer_files().items():
        (tmp_path / name).write_bytes(content)
    lines = []
    spec = EngineSpec(str(tmp_path), weights="int8", kv_tokens=64, context_length=21, weight_cache_bytes=0)
    assert load_engine(spec, lines.append).engine.info.context_length == 21
    assert any(line.endswith("of 21 positions") for line in lines)
