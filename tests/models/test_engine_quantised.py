"""Quantised matmuls match the dequantised weights and are batch-invariant."""

from dataclasses import replace
from pathlib import Path

import pytest
import torch
from paceline.common.config.common import EngineConfig
from paceline.common.types.errors import InvalidRequest
from paceline.engine.backends.cpu import native
from paceline.engine.backends.cpu.fused import FusedStack
from paceline.engine.backends.cpu.linear import NativeLinear, check_quantised_matmul
from paceline.engine.backends.cpu.native import Kernels
from paceline.engine.backends.cpu.packing import PackedLayout
from paceline.engine.fake.engine import fake_tokenizer_files
from paceline.engine.layers.block_formats import FORMATS
from paceline.engine.layers.matrix import Matrix
from paceline.engine.layers.quantisation import PER_OUTPUT_INT8, quantise, round_activations
from paceline.engine.torch_engine import TorchEngine
from paceline_client import Speculation
from torch import Tensor

from bench.lib.small_cluster import small_cluster
from tests.models.blocks_kit import gguf_values, random_blocks, stored
from tests.models.engine_tiny import configs, greedy_slice, plan, random_tokens, tiny_engine, tiny_model

pytestmark = pytest.mark.multithreaded

TOKENS = random_tokens(1, 90)
QUANTISERS = {"int8": PER_OUTPUT_INT8, "w8a8": FORMATS["Q8_0"], "int4": FORMATS["Q4_1"]}


def kernels_or_skip() -> Kernels:
    kernels = native.kernels(torch.bfloat16, torch.device("cpu"))
    if kernels is None:
        pytest.skip("no integer matmul kernels on this machine")
    return kernels


def randn(*shape: int, seed: int = 0) -> Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed)).to(torch.bfloat16)


@pytest.mark.parametrize("weight_format", QUANTISERS.values(), ids=QUANTISERS)
@pytest.mark.parametrize(("outputs", "inputs"), [(70, 52), (32, 4), (1, 64), (301, 576), (96, 32)])
def test_quantised_matmuls_are_correct_and_batch_invariant(weight_format, outputs: int, inputs: int) -> None:
    kernels = kernels_or_skip()
    weight, bias, rows = randn(outputs, inputs), randn(outputs, seed=1), randn(70, inputs, seed=2)
    linear = NativeLinear(weight, bias, kernels=kernels, quantise_to=weight_format)
    out = linear(rows)
    rounded = rows if weight_format == PER_OUTPUT_INT8 else round_activations(rows, 32)
    expected = rounded.double() @ quantise(weight, weight_format).dequantised(torch.float32).double().T + bias.double()
    torch.testing.assert_close(out.double(), expected, rtol=2**-8, atol=1e-5 * inputs)
    for count in range(1, 70):
        assert torch.equal(linear(rows[count:]), out[count:]), count
        assert torch.equal(linear(rows[:count]), out[:count]), count
    residual = randn(70, outputs, seed=3)
    assert torch.equal(linear.forward_add(rows, residual), residual + out)


@pytest.mark.parametrize("weight_format", QUANTISERS.values(), ids=QUANTISERS)
def test_weight_packing_preserves_every_element(weight_format) -> None:
    """One-hot input rows select individual weights, of a matrix that is packed in several chunks."""
    weight = randn(8000, 72)
    out = NativeLinear(weight, None, kernels=kernels_or_skip(), quantise_to=weight_format)(torch.eye(72).bfloat16())
    expected = quantise(weight, weight_format).dequantised(torch.float32)
    torch.testing.assert_close(out.T.float(), expected, rtol=2**-8, atol=1e-6)


@pytest.mark.parametrize("name", FORMATS)
@pytest.mark.parametrize("byte", [0x00, 0x80, 0xFF])
def test_the_largest_products_do_not_overflow_their_16_bit_sums(name, byte):
    block_format, blocks = FORMATS[name], random_blocks(name, 32, 256)
    size = block_format.block_size * block_format.bits // 8
    integers = {"Q6_K": slice(size), "Q3_K": slice(96), "Q2_K": slice(16, 80)}.get(name, slice(-size, None))
    blocks.view(-1, block_format.gguf_block_bytes)[:, integers] = byte
    rows = torch.tensor([[1, 1, 1, 1], [-1, -1, -1, -1], [1, 1, -1, -1], [-1, 0, 1, 1]]).repeat(1, 64)
    linear = NativeLinear(Matrix((stored(name, blocks, torch.bfloat16),)), None, kernels=kernels_or_skip())
    expected = rows.float() @ gguf_values(name, blocks).T
    torch.testing.assert_close(linear(rows.bfloat16()).float(), expected, rtol=2**-7, atol=1e-3)


@pytest.mark.parametrize("name", ["Q4_K", "Q6_K", "IQ4_XS"])
def test_long_rows_that_threads_round_together_give_the_bits_of_single_rows(name):
    matrix = Matrix((stored(name, random_blocks(name, 160, 12_288), torch.bfloat16),))
    linear, rows = NativeLinear(matrix, None, kernels=kernels_or_skip()), randn(7, 12_288)
    singly = torch.stack([linear(row) for row in rows])
    for count in range(2, 8):
        assert torch.equal(linear(rows[:count]), singly[:count]), count


def test_a_layer_may_mix_formats() -> None:
    kernels = kernels_or_skip()
    parts = [
        stored(name, random_blocks(name, 24, 256, seed), torch.bfloat16)
        for seed, name in enumerate(("Q4_K", "Q4_K", "Q6_K"))
    ]
    parts.append(randn(40, 256))
    bias, rows, residual = randn(112), randn(3, 256, seed=1), randn(3, 112, seed=2)
    biases = bias.split([24, 24, 24, 40])
    separate = [
        NativeLinear(Matrix((part,)), own, kernels=kernels)(rows) for part, own in zip(parts, biases, strict=True)
    ]
    merged = NativeLinear(Matrix(tuple(parts)), bias, kernels=kernels)
    assert torch.equal(merged.forward_add(rows, residual), torch.cat(separate, 1) + residual)


@pytest.mark.parametrize("weight_format", QUANTISERS.values(), ids=QUANTISERS)
def test_a_wrong_kernel_result_is_told_apart_from_quantisation_error(weight_format) -> None:
    kernels, weight = kernels_or_skip(), randn(32, 256)
    weight[:, ::32] = 1000  # the formats lose almost all other weights, which is no fault of the kernel
    matrix, layout = (
        Matrix((weight,), "q_proj"),
        PackedLayout(32, 256, torch.bfloat16, weight_format, kernels.pairs_int8),
    )
    packed = torch.empty(layout.num_bytes, dtype=torch.uint8)
    layout.pack(matrix, packed)
    check_quantised_matmul(kernels, matrix, layout, packed)
    packed[128:192] ^= 0x55
    with pytest.raises(InvalidRequest, match=r"kernel that agrees with torch for q_proj.*fault in Paceline"):
        check_quantised_matmul(kernels, matrix, layout, packed)


@pytest.mark.parametrize("name", FORMATS)
def test_the_packing_kernel_writes_the_bytes_that_torch_does(name) -> None:
    parts = [random_blocks(name, outputs, 768, seed=outputs) for outputs in (45, 30)]
    if name == "Q3_K":  # torch cannot recover the integers of a group whose multiplier is 0
        for blocks in parts:
            blocks.view(-1, 110)[:, 96:104] |= 0x11
    matrix = Matrix(tuple(stored(name, blocks, torch.bfloat16) for blocks in parts))
    layout = PackedLayout(*matrix.shape, torch.bfloat16, FORMATS[name])
    expected, packed = torch.full((2, layout.num_bytes), 0xAA, dtype=torch.uint8)
    layout.pack(matrix, expected)
    layout.pack(matrix, packed, kernels_or_skip())
    assert torch.equal(packed, expected)


def prefill_logits(engine: TorchEngine) -> Tensor:
    assert engine.reserve("a", len(TOKENS))
    out = engine.forward(plan(greedy_slice("a", 0, TOKENS))).float()
    engine.free("a")
    return out


@pytest.mark.parametrize("weights", ["int8", "int4", "w8a8"])
@pytest.mark.parametrize("arch", ["llama", "qwen3", "gpt2"])
def test_the_torch_backend_runs_the_same_quantised_weights(arch: str, weights: str) -> None:
    kernels_or_skip()
    cpu = tiny_engine(configs()[arch], torch.bfloat16, weights=weights)
    fallback = tiny_engine(configs()[arch], torch.bfloat16, weights=weights, native=False)
    baseline = prefill_logits(tiny_engine(configs()[arch], torch.bfloat16))
    cpu_logits, fallback_logits = prefill_logits(cpu), prefill_logits(fallback)
    assert cpu.info.numerics["matmul"] == ("native int8" if weights == "int8" else "native blocks 1")
    assert fallback.info.numerics["matmul"] in {"packed", "plain"}
    assert cpu.info.numerics["quantisation"] == fallback.info.numerics["quantisation"]
    assert cpu.info.numerics_class != fallback.info.numerics_class
    rounding_error = (cpu_logits - fallback_logits).std() / baseline.std()
    quantisation_error = (cpu_logits - baseline).std() / baseline.std()
    assert rounding_error < (0.03 if weights == "int8" else 0.05)  # torch does not quantise activations
    if weights == "int4":
        assert 0.03 < quantisation_error < 0.5  # shows that the quantised weights are really in use


def test_quantised_layers_run_as_a_fused_stack() -> None:
    kernels_or_skip()
    engine = tiny_engine(configs()["llama"], torch.bfloat16, weights="int4")
    assert engine.info.numerics["fused_layers"] == "2"
    (stack,) = engine._model.model.layers
    assert type(stack) is FusedStack
    layer, head = stack._layers[0]._linears["down_proj"], engine._model.lm_head
    assert isinstance(layer, NativeLinear)
    assert [list(FORMATS)[linear.arguments.block_format - 1] for linear in (layer, head)] == ["Q4_1", "Q8_0"]
    stacked = prefill_logits(engine)
    engine.prepared = replace(engine.prepared, fused_model=None)
    engine._model.model.layers = torch.nn.ModuleList(stack._layers)
    assert torch.equal(prefill_logits(engine), stacked)


def test_non_deterministic_mode_supports_quantised_weights() -> None:
    deterministic = prefill_logits(tiny_engine(configs()["llama"], torch.bfloat16, weights="int8"))
    non_deterministic = prefill_logits(
        tiny_engine(configs()["llama"], torch.bfloat16, weights="int8", deterministic=False)
    )
    assert (deterministic - non_deterministic).std() < 0.03 * deterministic.std()


@pytest.mark.parametrize(("verifier", "draft"), [("", "int4"), ("int8", ""), ("w8a8", "int4")])
async def test_quantising_the_draft_model_does_not_change_the_output(verifier: str, draft: str, tmp_path: Path) -> None:
    folder = tmp_path / "tiny-model"
    tiny_model(configs()["llama"], torch.bfloat16).save_pretrained(folder)
    for name, content in fake_tokenizer_files().items():
        (folder / name).write_bytes(content)
    models = [
        EngineConfig(model=str(folder), kv_tokens=1024, threads=1, weights=weights) for weights in (verifier, draft)
    ]
    drafting = Speculation(mode="fixed", max_draft_tokens=4, drafter="model")
    prompt = [72, 101, 108, 108, 111]
    async with small_cluster(*models) as (_, client):
        for temperature in (0.0, 0.8):
            drafted, baseline = [
                await client.generate(
                    prompt, seed=5, max_tokens=40, temperature=temperature, ignore_eos=True, speculation=speculation
                )
                for speculation in (drafting, Speculation(mode="off"))
            ]
            assert drafted.token_ids == baseline.token_ids
            assert drafted.speculation.accepted_tokens > 0
            verifiers = {token.verifier_model_id for token in drafted.tokens}
            proposers = {token.proposer_model_id for token in drafted.tokens}
            assert verifiers == {f"tiny-model@{verifier}" if verifier else "tiny-model"}
            assert (f"tiny-model@{draft}" if draft else "tiny-model") in proposers
