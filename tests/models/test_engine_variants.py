"""Kernel variants of one numerics class are bitwise identical.

Every supported machine runs at least two, because one variant is scalar.
"""

import math

import pytest
import torch
from paceline.common.types.errors import Unsupported
from paceline.common.types.params import SamplingParams
from paceline.engine.backends.cpu import native
from paceline.engine.backends.cpu.linear import NativeLinear
from paceline.engine.backends.cpu.native import Kernels
from paceline.engine.backends.cpu.sampler import NativeSampler
from paceline.engine.backends.cpu.variants import PORTABLE
from paceline.engine.layers.block_formats import FORMATS, GGUF_FORMATS
from paceline.engine.layers.matrix import Matrix
from paceline.engine.layers.quantisation import quantise, round_activations
from paceline.engine.numerics import numerics_class
from paceline.engine.sampling.sampler import Row
from torch import Tensor

from tests.models.blocks_kit import gguf_values, random_blocks, stored
from tests.models.engine_tiny import configs, greedy_slice, plan, random_tokens, tiny_engine, variant_kernels

pytestmark = pytest.mark.multithreaded

CPU = torch.device("cpu")
DTYPES = [torch.float32, torch.bfloat16]
NAMES = [variant.name for variant in native.variants() if variant.numerics == PORTABLE]


@pytest.fixture(params=DTYPES, ids=str)
def portable(request: pytest.FixtureRequest) -> list[Kernels]:
    """Every portable variant's kernels."""
    if not NAMES:
        pytest.skip("no kernels for this processor")
    loaded = [variant_kernels(name, request.param) for name in NAMES]
    assert len({kernels.variant.name for kernels in loaded}) == len(loaded) > 1
    assert len({kernels.identity for kernels in loaded}) == 1
    return loaded


def randn(*shape: int, like: Kernels, seed: int = 0, spread: float = 1.0) -> Tensor:
    return (spread * torch.randn(*shape, generator=torch.Generator().manual_seed(seed))).to(like.dtype)


def as_bytes(tensor: Tensor) -> Tensor:
    """View as bytes, so that NaN equals itself and 0 differs from -0."""
    return tensor.contiguous().view(torch.uint8)


def bitwise_equal(results: list[Tensor]) -> bool:
    return all(torch.equal(as_bytes(result), as_bytes(results[0])) for result in results[1:])


@pytest.mark.parametrize("weights", [None, "int8", "Q8_0", "Q4_1"])
@pytest.mark.parametrize(("outputs", "inputs"), [(70, 52), (32, 4), (1, 64), (301, 576)])
def test_matmuls(portable: list[Kernels], weights: str | None, outputs: int, inputs: int) -> None:
    first, weight_format = portable[0], FORMATS.get(weights, weights)
    weight, bias = randn(outputs, inputs, like=first), randn(outputs, like=first, seed=1)
    effective = quantise(weight, weight_format).dequantised(torch.float32) if weights else weight
    linears = [NativeLinear(weight, bias, kernels=kernels, quantise_to=weight_format) for kernels in portable]
    for rows in (1, 2, 3, 5, 6, 13, 64):
        activations, residual = randn(rows, inputs, like=first, seed=rows), randn(rows, outputs, like=first, seed=99)
        results = [linear.forward_add(activations, residual) for linear in linears]
        assert bitwise_equal(results), rows
        rounded = round_activations(activations, 32) if weights in FORMATS else activations
        expected = rounded.double() @ effective.double().T + bias.double() + residual.double()
        rtol, atol = (2**-7, 2e-2) if first.dtype == torch.bfloat16 else (1e-4, 1e-4)
        torch.testing.assert_close(results[0].double(), expected, rtol=rtol, atol=atol)


@pytest.mark.parametrize("name", GGUF_FORMATS)
def test_gguf_blocks_are_multiplied_with_their_own_values_on_every_variant(portable: list[Kernels], name: str) -> None:
    first = portable[0]
    blocks, rows = random_blocks(name, 70, 512), randn(131, 512, like=first)
    payload = slice(4, GGUF_FORMATS[name].gguf_block_bytes - {"Q2_K": 4, "IQ1_M": 8}.get(name, 2))
    blocks[:2, payload] = 255
    blocks[2:4, payload] = 128  # -128 in Q8_0
    rows[0], rows[1] = 1, -1  # the largest integer sums
    matrix = Matrix((stored(name, blocks, first.dtype),))
    variants = [*portable, native.kernels(first.dtype, CPU)]  # the last uses VNNI, where the CPU has it
    linears = [NativeLinear(matrix, None, kernels=kernels) for kernels in variants]
    results = [linear(rows) for linear in linears]
    assert bitwise_equal(results)
    for count in range(1, 12):  # each single tile, and each remainder after full tiles
        assert bitwise_equal([results[0][:count], *(linear(rows[:count]) for linear in linears)]), count
    expected = round_activations(rows, GGUF_FORMATS[name].group_size).double() @ gguf_values(name, blocks).double().T
    torch.testing.assert_close(
        results[0].double(), expected, rtol=2**-8 * (first.dtype.itemsize == 2) + 1e-5, atol=1e-4
    )


def test_activation_rounding_handles_zeros_and_non_finite_values(portable: list[Kernels]) -> None:
    weight, rows = randn(70, 576, like=portable[0], spread=0.1), randn(9, 576, like=portable[0], seed=1)
    rows[2, 40] = 3000  # an outlier must not erase the other groups
    rows[3] = 0
    rows[4] *= 1e-42 if rows.dtype == torch.float32 else 1e-39
    rows[5, 7], rows[6, 8] = math.nan, math.inf
    weight[:, 32:64] = 0
    results = [NativeLinear(weight, None, kernels=kernels, quantise_to=FORMATS["Q8_0"])(rows) for kernels in portable]
    assert results[0][5:7].isnan().all()
    finite = [0, 1, 2, 3, 4, 7, 8]
    assert bitwise_equal([result[finite] for result in results])
    torch.testing.assert_close(results[0][finite].double(), rows[finite].double() @ weight.double().T, rtol=0, atol=0.1)


@pytest.mark.parametrize("spread", [1e-41, 1e-20, 1.0, 30.0, 1e30])
def test_extreme_magnitudes(portable: list[Kernels], spread: float) -> None:
    """Denormal numbers, infinities and NaN included."""
    rows = randn(9, 2 * 75, like=portable[0], spread=spread)
    rows[0, :3] = torch.tensor([math.inf, -math.inf, math.nan])
    rows[1, :3] = torch.tensor([0.0, -0.0, 3e38])
    for activation in native.Activation:
        assert bitwise_equal([kernels.gate(rows, activation) for kernels in portable])
    for kind in native.NormKind:
        assert bitwise_equal([kernels.norm(rows[1:], rows[1], 1e-5, kind) for kernels in portable])


def test_rotary_embedding(portable: list[Kernels]) -> None:
    positions = torch.tensor([0, 1, 2, 15, 4095, 131_071, 1_000_000])
    frequencies = 1.0 / (10_000 ** (torch.arange(0, 60, 2) / 60))
    results = [torch.cat(kernels.rotary(positions, frequencies, 1.25), 1) for kernels in portable]
    assert bitwise_equal(results)
    angles = (positions[:, None].float() * frequencies).double()
    expected = torch.cat([angles.cos()] * 2 + [angles.sin()] * 2, 1) * 1.25
    torch.testing.assert_close(
        results[0].double(), expected, rtol=0, atol=1e-6 if results[0].dtype == torch.float32 else 4e-3
    )


@pytest.mark.parametrize("options", [{}, {"top_p": 0.9}, {"top_k": 40, "top_p": 0.8}, {"min_p": 0.05}], ids=str)
def test_sampling(portable: list[Kernels], options: dict[str, float]) -> None:
    logits = randn(30, 5003, like=portable[0], spread=2.0)
    logits[::4, :4000] = -math.inf
    rows = [Row(SamplingParams(temperature=0.2 * i, seed=i, **options), 7 * i) for i in range(30)]  # type: ignore[arg-type]
    tokens = [NativeSampler(kernels)(logits, rows).tolist() for kernels in portable]
    assert tokens[1:] == tokens[:-1]


@pytest.mark.parametrize("weights", ["", "int8", "int4", "w8a8"])
@pytest.mark.parametrize("dtype", DTYPES, ids=str)
@pytest.mark.parametrize("arch", ["llama", "odd", "gemma3"])
def test_engines_share_a_class_and_their_logits(arch: str, dtype: torch.dtype, weights: str) -> None:
    if not NAMES:
        pytest.skip("no kernels for this processor")
    tokens = random_tokens(3, 300)
    engines = [tiny_engine(configs()[arch], dtype, variant=name, weights=weights) for name in NAMES]
    assert len({engine.info.numerics_class for engine in engines}) == 1
    results = []
    for index, engine in enumerate(engines):
        assert engine.reserve("a", 301)
        torch.set_num_threads(1 + index % 2)
        try:  # neither the thread count nor the chunking matters
            cut = 100 + 41 * index
            engine.forward(plan(greedy_slice("a", 0, tokens[:cut], 0)))
            results.append(engine.forward(plan(greedy_slice("a", cut, tokens[cut:], 20))))
        finally:
            torch.set_num_threads(2)
    assert bitwise_equal(results)


def test_portable_class_omits_machine_facts(portable: list[Kernels], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(native.KERNELS_ENV, portable[0].variant.name)
    info = tiny_engine(configs()["llama"], torch.bfloat16, numerics="portable").info
    assert not info.numerics.keys() & {"torch", "threads", "cpu_vendor", "cpu_flags", "cpu_capability", "device"}
    assert info.numerics["native"].startswith("portable ")
    assert numerics_class(info.numerics) == info.numerics_class
    machine_specific = tiny_engine(configs()["gpt2"], torch.float32).info  # torch runs its layers
    assert {"torch", "threads", "cpu_vendor"} <= machine_specific.numerics.keys()


def test_portable_numerics_are_refused_if_torch_computes() -> None:
    for options in ({"arch": "gpt2"}, {"deterministic": False}):
        arch = str(options.pop("arch", "llama"))
        with pytest.raises(Unsupported, match=r"numerics.*portable"):
            tiny_engine(configs()[arch], torch.float32, numerics="portable", **options)


@pytest.mark.parametrize("native_matmul", [True, False])
def test_rotary_fingerprint_is_independent_of_dtype(native_matmul: bool) -> None:
    """Torch computes the rotary frequencies, so their hash is part of a fused model's numerics class."""
    engines = [tiny_engine(configs()["llama"], dtype, native_matmul=native_matmul) for dtype in DTYPES]
    (fingerprint,) = {engine.info.numerics["rotary"] for engine in engines}
    assert (fingerprint == "torch") == (engines[0].prepared.fused_model is None)
