"""The AMX matmuls, on the scalar model of their instructions and, if this processor has them, on real tiles."""

import ctypes
import mmap
import platform
import re
import shutil
import subprocess

import pytest
import torch
from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.backends.cpu import amx, native
from paceline.engine.backends.cpu.backend import CpuBackend
from paceline.engine.backends.cpu.linear import NativeLinear
from paceline.engine.backends.cpu.packing import PackedLayout
from paceline.engine.backends.cpu.variants import SOURCES
from paceline.engine.backends.registry import BACKENDS
from paceline.engine.layers.block_formats import FORMATS
from paceline.engine.layers.matrix import Matrix
from paceline.engine.layers.quantisation import PER_OUTPUT_INT8, quantise
from torch.nn import functional

from tests.kernels import amx_model, driving
from tests.models.blocks_kit import random_blocks, stored
from tests.models.engine_tiny import greedy_slice, plan, random_tokens, variant_kernels
from tests.unit.engine.test_weight_cache import save_model

pytestmark = [
    pytest.mark.multithreaded,
    pytest.mark.skipif(bool(driving.lacking_here()), reason=driving.lacking_here()),
]
ALWAYS_TILES = amx.Report(min_rows=(1,) * len(FORMATS))


@pytest.fixture(params=["model", "hardware"] if amx_model.VARIANT in native.variants() else ["model"])
def kernels(request):
    library = amx_model.library() if request.param == "model" else variant_kernels("amx", torch.bfloat16).library
    assert amx.enable(library, ALWAYS_TILES, required=True) is None
    return native.Kernels(library, amx_model.VARIANT, torch.bfloat16)


def randn(*shape, seed=0):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed)).bfloat16()


def guarded(tensor):
    """Copy a tensor to just before a page that cannot be accessed."""
    size = -(-tensor.nbytes // mmap.PAGESIZE) * mmap.PAGESIZE
    memory = torch.frombuffer(mmap.mmap(-1, size + mmap.PAGESIZE), dtype=torch.uint8)
    assert ctypes.CDLL(None).mprotect(ctypes.c_void_p(memory.data_ptr() + size), mmap.PAGESIZE, 0) == 0
    return memory[size - tensor.nbytes : size].view(tensor.dtype).view(tensor.shape).copy_(tensor)


def multiply(kernels, rows, weight, weight_format=None):
    matrix = Matrix((weight,))
    layout = PackedLayout(*matrix.shape, torch.bfloat16, weight_format, kernels.pairs_int8)
    packed = guarded(torch.empty(layout.num_bytes, dtype=torch.uint8))
    layout.pack(matrix, packed)
    out = guarded(rows.new_zeros(len(rows), layout.outputs))
    kernels.matmul(guarded(rows), layout.arguments(packed.data_ptr()), None, out)
    return out


def reference(rows, weight):
    """The order of TDPBF16PS in float32, where products of bfloat16 are exact."""
    x, w = (
        functional.pad(part.float(), (0, -part.shape[1] % 32)).T.reshape(-1, 16, 2, len(part))
        for part in (rows, weight)
    )
    chains = sum(x[:, pair, :, :, None] * w[:, pair, :, None, :] for pair in range(16))
    return sum(even + odd for even, odd in chains)


@pytest.mark.parametrize("weight_format", [None, PER_OUTPUT_INT8], ids=["bfloat16", "int8"])
@pytest.mark.parametrize(
    ("rows", "outputs", "inputs"),
    [
        (1, 1, 4),
        (1, 96, 576),
        (16, 70, 52),
        (17, 33, 1100),
        (32, 64, 512),
        (33, 700, 36),
        (35, 200, 548),
        (545, 40, 68),
    ],
)
def test_dense_results_equal_the_reference(kernels, weight_format, rows, outputs, inputs):
    x, weight = randn(rows, inputs // 2).repeat(1, 2), randn(outputs, inputs // 2, seed=1).repeat(1, 2)
    x[1::2, inputs // 2 :] *= -1  # only rounding errors remain, so the order of additions shows in bfloat16
    if weight_format:
        quantised = quantise(weight, weight_format)
        expected = reference(x, quantised.integers) * quantised.scales.float().flatten()
    else:
        expected = reference(x, weight)
    assert torch.equal(multiply(kernels, x, weight, weight_format), expected.bfloat16())


def test_a_row_does_not_depend_on_the_others(kernels):
    x, weight, bias, residual = randn(67, 70), randn(40, 70, seed=1), randn(40, seed=2), randn(67, 40, seed=3)
    x[::5] = torch.nan
    expected = (reference(x, weight) + bias).bfloat16() + residual
    linear = NativeLinear(weight, bias, kernels=kernels)
    for start in range(len(x) + 1):
        out = linear.forward_add(x[start:], residual[start:])
        torch.testing.assert_close(out, expected[start:], rtol=0, atol=0, equal_nan=True)


def test_denormals_are_zero(kernels):
    x = torch.tensor([[2.0**-130, 0], [2.0**-100, 0]]).bfloat16()
    weight = torch.tensor([[2.0**100, 0], [2.0**-30, 0]]).bfloat16()
    assert multiply(kernels, x, weight).tolist() == [[0, 0], [1, 0]]


@pytest.mark.parametrize("name", FORMATS)
def test_block_results_equal_the_vector_kernels(kernels, name):
    vectors, block_format = amx_model.vector_kernels(), FORMATS[name]
    for rows, outputs, inputs in [(1, 1, block_format.block_size), (16, 70, 512), (17, 33, 256), (83, 40, 256)]:
        x, weight = randn(rows, inputs), stored(name, random_blocks(name, outputs, inputs, 0), torch.bfloat16)
        x[3::7, 5], x[4::7] = torch.inf, 0
        out, expected = (multiply(each, x, weight, block_format) for each in (kernels, vectors))
        torch.testing.assert_close(out, expected, rtol=0, atol=0, equal_nan=True)


@pytest.mark.parametrize("weight_format", [None, FORMATS["Q8_0"]])
@pytest.mark.parametrize(
    "config",
    [bytes(64), b"\1".ljust(16, b"\0") + b"\4".ljust(32, b"\0") + b"\2".ljust(16, b"\0")],
    ids=["released", "other"],
)
def test_another_librarys_tile_configuration_is_replaced_and_restored(weight_format, config):
    library, after = amx_model.library(), ctypes.create_string_buffer(64)
    amx.enable(library, ALWAYS_TILES, required=True)
    arguments = native.Kernels(library, amx_model.VARIANT, torch.bfloat16), randn(3, 52), randn(200, 52), weight_format
    expected = multiply(*arguments)
    library.ldtilecfg(config)
    assert torch.equal(multiply(*arguments), expected)
    library.sttilecfg(after)
    assert after.raw == config


def test_an_engine_has_its_own_class_and_packed_weights(kernels, tmp_path, monkeypatch):
    save_model("llama", tmp_path)
    tokens, classes, cached = random_tokens(1, 40), [], []
    for each in (amx_model.vector_kernels(), kernels, kernels):
        monkeypatch.setitem(BACKENDS, "cpu", lambda *_, each=each: CpuBackend(each))
        lines = []
        engine = load_engine(EngineSpec(str(tmp_path), kv_tokens=256, weights="int8"), lines.append).engine
        classes.append(engine.info.numerics_class)
        cached.append("using cached packed weights" in lines)
    assert cached == [False, False, True]
    assert classes[0] != classes[1] == classes[2]
    assert engine.prepared.fused_model is not None
    for session in "ab":
        engine.reserve(session, len(tokens))
    [together] = engine.step(plan(greedy_slice("a", 0, tokens))).samples
    assert list(together) == [engine.step(plan(greedy_slice("b", i, [t]))).samples[0][0] for i, t in enumerate(tokens)]


@pytest.mark.skipif(platform.machine() != "x86_64" or not shutil.which("objdump"), reason="needs objdump for x86-64")
def test_the_instructions_are_encoded_correctly(tmp_path):
    expected = {"ldtilecfg(p)": "ldtilecfg (%rax)", "sttilecfg(p)": "sttilecfg (%rax)"}
    for c in range(8):
        a, b = (c + 1) % 8, (c + 3) % 8
        expected[f"tilezero<{c}>()"] = f"tilezero %tmm{c}"
        expected[f"tilestored<{c}>(p, 64)"] = f"tilestored %tmm{c},(%rax,%rdx,1)"
        expected |= {f"{op}<{c}>(p, 64)": f"{op} (%rax,%rdx,1),%tmm{c}" for op in ("tileloadd", "tileloaddt1")}
        expected |= {f"{op}<{c}, {a}, {b}>()": f"{op} %tmm{b},%tmm{a},%tmm{c}" for op in ("tdpbf16ps", "tdpbsud")}
    source, compiled = tmp_path / "all.cpp", tmp_path / "all.o"
    source.write_text(f"using namespace amx; void all(void* p) {{ {'; '.join(expected)}; }}")
    amx_model.compile_with("-O2", "-include", SOURCES / "amx_instructions.h", "-c", source, "-o", compiled)
    listing = subprocess.run(["objdump", "-d", compiled], capture_output=True, text=True, check=True).stdout
    assert re.findall(r"\t(\w*(?:tile|tdp).*)", listing) == list(expected.values())
