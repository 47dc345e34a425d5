"""Weight quantisation is accurate and independent for each output, and GGUF blocks are read exactly."""

import gguf
import pytest
import torch
from paceline.engine.layers.block_formats import FORMATS, GGUF_FORMATS
from paceline.engine.layers.matrix import Matrix
from paceline.engine.layers.quantisation import PER_OUTPUT_INT8, quantise
from torch import nn

from tests.models.blocks_kit import gguf_values, random_blocks, stored

QUANTISERS = [PER_OUTPUT_INT8, FORMATS["Q8_0"], FORMATS["Q4_1"]]


def randn(*shape):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(0))


def test_int8_is_the_nearest_of_each_outputs_255_steps():
    weight = randn(9, 100) * torch.logspace(-4, 4, 9)[:, None]
    quantised = quantise(weight, PER_OUTPUT_INT8)
    assert (quantised.scales.shape, int(quantised.integers.abs().max())) == ((9, 1), 127)
    error = (quantised.dequantised(torch.float32) - weight).abs()
    edge = weight.abs().amax(1, keepdim=True) * 2**-8  # the largest weight is clipped to 127 rounded steps
    assert (error <= quantised.scales.float() * 0.5001 + edge).all()


def test_int4_of_numbers_on_such_a_grid_is_exact():
    integers = torch.arange(5 * 96).view(5, 96) % 16
    weight = integers * 0.25 - 1.5
    quantised = quantise(weight, FORMATS["Q4_1"])
    assert torch.equal(quantised.dequantised(torch.float32), weight)
    assert torch.equal(quantised.integers.long(), integers)


@pytest.mark.parametrize(("ours", "theirs", "ratio"), [("Q4_1", "Q4_0", 0.9), ("Q8_0", "Q8_0", 1.01)])
def test_the_error_is_no_larger_than_that_of_llama_cpps_quantiser(ours, theirs, ratio):
    weight = randn(64, 256)
    blocks = torch.from_numpy(gguf.quantize(weight.numpy(), gguf.GGMLQuantizationType[theirs]))
    error = (quantise(weight, FORMATS[ours]).dequantised(torch.float32) - weight).square().mean()
    assert error < ratio * (gguf_values(theirs, blocks) - weight).square().mean()


def test_int4_keeps_zeros_and_the_largest_weight_of_each_group():
    weight = randn(200, 32)
    weight[:, 5] = 0
    out, peaks = quantise(weight, FORMATS["Q4_1"]).dequantised(torch.float32), weight.abs().argmax(1, keepdim=True)
    torch.testing.assert_close(out.gather(1, peaks), weight.gather(1, peaks), rtol=2e-3, atol=0)
    assert out[:, 5].abs().max() < 2e-3


@pytest.mark.parametrize("weight_format", QUANTISERS)
def test_outputs_are_quantised_independently(weight_format):
    weight = randn(40, 100)
    whole = quantise(weight, weight_format).dequantised(torch.float32)
    assert whole.shape == weight.shape
    for begin, end in ((0, 1), (3, 20), (39, 40)):
        assert torch.equal(quantise(weight[begin:end], weight_format).dequantised(torch.float32), whole[begin:end])


@pytest.mark.parametrize("weight_format", QUANTISERS)
def test_zero_constant_and_tiny_groups_stay_finite(weight_format):
    weight = torch.tensor([0.0, 0.5, -3.0, 1e-30])[:, None].repeat(1, 64)
    torch.testing.assert_close(quantise(weight, weight_format).dequantised(torch.float32), weight, rtol=0.01, atol=1e-6)


@pytest.mark.parametrize("name", GGUF_FORMATS)
def test_gguf_blocks_keep_their_values(name):
    blocks = random_blocks(name, 7, 512)
    assert gguf.GGML_QUANT_SIZES[gguf.GGMLQuantizationType[name]] == (
        GGUF_FORMATS[name].block_size,
        GGUF_FORMATS[name].gguf_block_bytes,
    )
    expected = gguf_values(name, blocks)
    matrix = Matrix((stored(name, blocks[:3], torch.float32), stored(name, blocks[3:], torch.float32)))
    assert torch.equal(matrix.dense(), expected)
    assert torch.equal(matrix.quantised(GGUF_FORMATS[name], 2, 5).dequantised(torch.float32), expected[2:5])


def test_a_stored_matrix_serves_as_the_weight_of_torch_modules():
    blocks = random_blocks("Q6_K", 9, 256)
    values, rows, ids = gguf_values("Q6_K", blocks), randn(2, 256), torch.tensor([[8, 0, 8]])
    linear, embedding = nn.Linear(256, 9, bias=False), nn.Embedding(9, 256)
    for module in (linear, embedding):
        stored("Q6_K", blocks, torch.float32).install(module)
    assert torch.equal(linear(rows), nn.functional.linear(rows, values))
    assert torch.equal(embedding(ids), values[ids])
