"""The CPU kernels match torch and are batch-invariant."""

import os
import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers
from paceline.common.types.errors import InvalidRequest, Unsupported
from paceline.engine.backends.cpu import native
from paceline.engine.backends.cpu.fused import FusedLayer, FusedStack
from paceline.engine.backends.cpu.linear import NativeLinear
from paceline.engine.backends.cpu.native import Kernels
from paceline.engine.backends.torch.linear import TiledLinear
from torch import Tensor
from torch.nn import functional

from tests.models.engine_tiny import (
    COMMON,
    VOCAB,
    configs,
    greedy_slice,
    plan,
    random_tokens,
    tiny_engine,
    tiny_model,
)

pytestmark = pytest.mark.multithreaded

CPU = torch.device("cpu")
DTYPES = [torch.float32, torch.bfloat16]


def kernels_or_skip(dtype: torch.dtype) -> Kernels:
    kernels = native.kernels(dtype, CPU)
    if kernels is None:
        pytest.skip("no native kernels on this machine")
    return kernels


def randn(*shape: int, dtype: torch.dtype = torch.bfloat16, seed: int = 0) -> Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed)).to(dtype)


@pytest.mark.parametrize(("outputs", "inputs"), [(70, 50), (32, 2), (1, 64), (301, 576)])
def test_matmuls_are_correct_and_batch_invariant(outputs: int, inputs: int) -> None:
    kernels = kernels_or_skip(torch.bfloat16)
    weight, bias, rows = randn(outputs, inputs), randn(outputs, seed=1), randn(61, inputs, seed=2)
    linear = NativeLinear(weight, bias, kernels=kernels)
    out = linear(rows)
    expected = rows.float() @ weight.float().T + bias.float()
    torch.testing.assert_close(out.float(), expected, rtol=2**-8, atol=1e-4 * inputs)
    for count in range(1, 61):
        assert torch.equal(linear(rows[count:]), out[count:]), count
    residual = randn(61, outputs, seed=3)
    assert torch.equal(linear.forward_add(rows, residual), residual + out)


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("width", [48, 60, 576])
def test_norms_and_gates_round_as_torch_does(dtype: torch.dtype, width: int) -> None:
    kernels = kernels_or_skip(dtype)
    rows, weight = 5 * randn(9, width, dtype=dtype), randn(width, dtype=dtype, seed=1)
    scaled = rows.float() * torch.rsqrt(rows.float().square().mean(-1, keepdim=True) + 1e-5)
    one_ulp = 2**-7 if dtype == torch.bfloat16 else 1e-6
    tolerance: dict[str, Any] = {"rtol": one_ulp, "atol": 1e-6}
    torch.testing.assert_close(kernels.norm(rows, weight, 1e-5), weight * scaled.to(dtype), **tolerance)
    gate_up = 30 * randn(9, 2 * width, dtype=dtype, seed=2)
    torch.testing.assert_close(
        kernels.gate(gate_up), functional.silu(gate_up[:, :width]) * gate_up[:, width:], **tolerance
    )


def test_gate_handles_extreme_values() -> None:
    kernels = kernels_or_skip(torch.float32)
    gates = torch.tensor([[-1e30, -100.0, -1.0, 0.0, 1.0, 100.0, 1e30, torch.inf]])
    out = kernels.gate(torch.cat([gates, torch.ones_like(gates)], 1))
    torch.testing.assert_close(out, functional.silu(gates), rtol=1e-6, atol=1e-6)
    nan = kernels.gate(torch.full((1, 2), torch.nan))
    assert nan.isnan().all()


def test_no_kernels_if_disabled_or_unsupported(monkeypatch: pytest.MonkeyPatch) -> None:
    assert native.kernels(torch.float16, CPU) is None
    assert native.kernels(torch.float32, torch.device("meta")) is None
    monkeypatch.setenv(native.KERNELS_ENV, "torch")
    result = native.find(torch.float32, CPU)
    assert isinstance(result, native.FallbackReason)
    assert "disables the CPU kernels" in result.why
    monkeypatch.setenv(native.KERNELS_ENV, "no-such-variant")
    result = native.find(torch.float32, CPU)
    assert isinstance(result, native.FallbackReason)
    assert result.why.startswith("PACELINE_KERNELS=no-such-variant: this processor supports ")
    with pytest.raises(InvalidRequest, match="numerics"):
        native.find(torch.float32, CPU, "exact")


@pytest.mark.parametrize(
    ("compiler", "reason"), [("no-such-compiler", "no C\\+\\+ compiler"), ("false", "cannot build")]
)
def test_without_a_compiler_the_engine_runs_on_torch(
    compiler: str, reason: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Any
) -> None:
    kernels_or_skip(torch.float32)
    monkeypatch.setenv("CXX", compiler)
    monkeypatch.setenv("PACELINE_HOME", str(tmp_path))
    native.load.cache_clear()
    try:
        result = native.find(torch.float32, CPU)
        assert isinstance(result, native.FallbackReason)
        assert re.search(reason, result.why)
        with pytest.raises(Unsupported, match=reason):
            tiny_engine(configs()["llama"], numerics="portable")
        assert tiny_engine(configs()["llama"]).info.numerics["native"] == "none"
    finally:
        native.load.cache_clear()


@pytest.fixture
def empty_cache_and_fake_compiler(monkeypatch, tmp_path):
    kernels_or_skip(torch.float32)
    compiler = tmp_path / "compiler"
    compiler.write_text('#!/bin/sh\nfor last; do :; done\necho "no library" > "$last"\n')
    compiler.chmod(0o700)
    monkeypatch.setenv("CXX", str(compiler))
    monkeypatch.setenv("PACELINE_HOME", str(tmp_path / "cache"))
    yield
    native.load.cache_clear()


@pytest.mark.parametrize(("forced", "warns"), [("", True), ("torch", False)])
def test_the_kernels_can_be_compiled_before_any_package_is_installed(forced, warns, tmp_path):
    environment = {
        "PYTHONPATH": str(Path(__file__).parents[2] / "services"),
        "PACELINE_HOME": str(tmp_path),
        "CXX": "/bin/false",
    }
    command = [sys.executable, "-S", "-m", "paceline.engine.backends.cpu.compilation"]
    done = subprocess.run(
        command, env=environment | {native.KERNELS_ENV: forced}, capture_output=True, text=True, check=True
    )
    assert ("warning: cannot build the kernels" in done.stderr) is (warns and bool(native.variants()))


@pytest.mark.usefixtures("empty_cache_and_fake_compiler")
def test_only_the_first_load_announces_a_compilation(capsys):
    capsys.readouterr()
    fallback_reason()
    assert f"compiling the {native.variants()[0].name} kernels" in capsys.readouterr().err
    fallback_reason()
    assert "compiling" not in capsys.readouterr().err


@pytest.mark.usefixtures("empty_cache_and_fake_compiler")
@pytest.mark.parametrize("exposed", ["kernels.so", "its folder", "the cache"])
def test_a_library_that_other_users_can_write_is_not_loaded(exposed: str, tmp_path: Path) -> None:
    umask = os.umask(0)
    try:
        assert fallback_reason().endswith("file too short"), "a build is private regardless of the umask"
        [library] = (tmp_path / "cache").glob("*/kernels.so")
        paths = {"kernels.so": library, "its folder": library.parent, "the cache": library.parent.parent}
        paths[exposed].chmod(0o777)
        assert fallback_reason().startswith(f"refusing to load code from {paths[exposed]}, ")
    finally:
        os.umask(umask)


def fallback_reason() -> str:
    native.load.cache_clear()
    result = native.load(native.variants()[0])
    assert isinstance(result, native.FallbackReason)
    return result.why


def test_backend_is_part_of_the_numerics_class() -> None:
    kernels = kernels_or_skip(torch.float32)
    cpu, fallback = (tiny_engine(configs()["llama"], native=choice).info for choice in (True, False))
    assert cpu.numerics["native"] == kernels.identity
    assert fallback.numerics["native"] == "none"
    assert cpu.numerics_class != fallback.numerics_class


@pytest.mark.parametrize("dtype", DTYPES)
def test_llamas_layers_are_fused(dtype: torch.dtype) -> None:
    kernels_or_skip(dtype)
    engine = tiny_engine(configs()["llama"], dtype)
    assert engine.info.numerics["fused_layers"] == "2"
    kinds = {type(layer) for layer in engine._model.model.layers}
    assert kinds == {FusedStack}
    assert type(engine._model.lm_head) is NativeLinear


def test_fused_layers_work_with_torch_matmuls() -> None:
    kernels_or_skip(torch.bfloat16)
    cpu = tiny_engine(configs()["llama"], torch.bfloat16)
    mixed = tiny_engine(configs()["llama"], torch.bfloat16, native_matmul=False)
    assert mixed.info.numerics["matmul"] != "native"
    assert mixed.info.numerics["fused_layers"] == "2"
    assert {type(layer) for layer in mixed._model.model.layers} == {FusedLayer}
    assert type(mixed._model.lm_head) is TiledLinear
    logits = []
    for engine in (cpu, mixed):
        assert engine.reserve("a", 100)
        logits.append(engine.forward(plan(greedy_slice("a", 0, random_tokens(1, 90)))).float())
    assert (logits[0] - logits[1]).std() < 0.02 * logits[0].std()  # the two paths round to bfloat16 differently


@pytest.mark.parametrize("rows", [1, 3, 8, 9, 90])
@pytest.mark.parametrize("intermediate_size", [80, 96])
def test_stack_matches_its_layers_bitwise(intermediate_size: int, rows: int) -> None:
    """Covers few rows, and widths at which gate and up are and are not multiplied together."""
    kernels_or_skip(torch.bfloat16)
    config = configs()["llama"]
    config.intermediate_size = intermediate_size
    engine = tiny_engine(config, torch.bfloat16)
    for session in ("a", "b"):
        assert engine.reserve(session, 100)
    step = plan(greedy_slice("a", 0, random_tokens(1, rows)), greedy_slice("b", 0, random_tokens(2, rows)))
    assert engine.prepared.fused_model is not None
    stacked = engine.forward(step)
    engine.prepared = replace(engine.prepared, fused_model=None)  # now it runs as transformers would
    engine._model.model.layers = torch.nn.ModuleList(engine._model.model.layers[0]._layers)
    assert torch.equal(engine.forward(step), stacked)


_LATE_SCALING_ROPE = {
    "rope_type": "default",
    "rope_theta": 1e4,
    "llama_4_scaling_beta": 0.5,
    "original_max_position_embeddings": 32,
}


@pytest.mark.parametrize(
    "config",
    [
        transformers.GraniteConfig(**COMMON, residual_multiplier=0.3, attention_multiplier=0.2),
        transformers.Ministral3Config(
            **COMMON, head_dim=12, rope_parameters=_LATE_SCALING_ROPE
        ),  # differs only from position 32
    ],
)
def test_llama_lookalikes_are_not_fused(config: Any) -> None:
    kernels_or_skip(torch.float32)
    tokens = random_tokens(5, 80)
    with torch.no_grad():
        expected = tiny_model(config, torch.float32)(torch.tensor([tokens])).logits[0]
    engine = tiny_engine(config)
    assert engine.info.numerics["fused_layers"] == "0"
    assert engine.reserve("a", 80)
    torch.testing.assert_close(engine.forward(plan(greedy_slice("a", 0, tokens))), expected, atol=1e-4, rtol=0)


def test_differences_smaller_than_rounding_prevent_fusion() -> None:
    kernels_or_skip(torch.bfloat16)
    fused = [
        tiny_engine(transformers.GraniteConfig(**COMMON, residual_multiplier=multiplier), torch.bfloat16).info.numerics
        for multiplier in (1.0, 0.98)
    ]
    assert [facts["fused_layers"] for facts in fused] == ["2", "0"]


def test_fused_layers_apply_the_sliding_window() -> None:
    kernels_or_skip(torch.float32)
    config = transformers.MistralConfig(
        vocab_size=VOCAB, hidden_size=48, intermediate_size=80, num_hidden_layers=2, num_attention_heads=4,
        num_key_value_heads=2, sliding_window=70, initializer_range=0.15, bos_token_id=1, eos_token_id=2,
        pad_token_id=0,
    )  # fmt: skip
    tokens = random_tokens(6, 200)
    with torch.no_grad():
        expected = tiny_model(config, torch.float32)(torch.tensor([tokens])).logits[0]
    engine = tiny_engine(config)
    assert engine.info.numerics["fused_layers"] == "2"
    assert engine.reserve("a", 200)
    torch.testing.assert_close(engine.forward(plan(greedy_slice("a", 0, tokens))), expected, atol=1e-4, rtol=0)
