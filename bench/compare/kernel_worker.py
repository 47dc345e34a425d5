"""Prints the names of its kernels, and then the seconds per call of each one that standard input names.

It runs on the source of every compared commit, so it may use only interfaces that the release has too.
"""

import itertools
import json
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial

import torch
from paceline.engine.backends.cpu import native
from paceline.engine.backends.cpu.attention import NativeAttention, layer_arguments
from paceline.engine.backends.cpu.linear import NativeLinear
from paceline.engine.backends.cpu.sampler import NativeSampler
from paceline.engine.batch import Layout
from paceline.engine.interface import Slice, StepPlan
from paceline.engine.kv_cache.store import LayerShape  # type: ignore[attr-defined]  # where releases have it
from paceline.engine.layers.block_formats import FORMATS
from paceline.engine.layers.matrix import Matrix, StoredMatrix
from paceline.engine.prepare import TorchOptions
from paceline.engine.probe import Scratch

try:
    from paceline.common.types.params import SamplingParams
    from paceline.engine.sampling.sampler import Row
except ModuleNotFoundError:  # this file also runs in the released checkout, which has another layout
    from paceline.sampling.sampler import Row  # type: ignore[import-not-found,no-redef]
    from paceline.types.params import SamplingParams  # type: ignore[import-not-found,no-redef]

# The shapes of SmolLM3-3B.
WIDTH = 2048
INNER = 11008
LAYERS = 36
HEADS = 16
KV_SHAPE = LayerShape(kv_heads=4, key_dim=128, value_dim=128)
VOCAB = 128_256

# Outputs and inputs. A Q4_K_M file has Q6_K in down projections, and draft models use the kernel of Q8_0.
MATRICES = {"bf16": (INNER, WIDTH), "Q4_K": (INNER, WIDTH), "Q6_K": (WIDTH, INNER), "Q8_0": (INNER, WIDTH)}
if "IQ4_XS" in FORMATS:  # since 0.4.0
    MATRICES["IQ4_XS"] = (INNER, WIDTH)
STEPS = {"decoding 1 row": 1, "verifying 4 rows": 4, "prefilling 128 rows": 128}
CONTEXT = 1024
THREADS = 2
_WEIGHT_BYTES = 192 << 20  # of each format, so that weights come from memory as in a real step
_SAMPLE_S = 0.008
_SAMPLING = SamplingParams(temperature=0.6, top_p=0.95, seed=1)
_DTYPE = torch.bfloat16
_CPU = torch.device("cpu")

Call = Callable[[], object]


def _linears(kernels: native.Kernels, weights: str) -> Iterator[NativeLinear]:
    outputs, inputs = MATRICES[weights]
    block_format = FORMATS.get(weights)
    if block_format is None:
        stored = torch.randn(outputs, inputs).to(_DTYPE)
    else:
        row_bytes = inputs // block_format.block_size * block_format.gguf_block_bytes
        stored = torch.randint(8, 48, (outputs, row_bytes), dtype=torch.uint8)  # any two are a normal float16 scale
    matrix = Matrix((StoredMatrix((outputs, inputs), _DTYPE, lambda start, stop: stored[start:stop], block_format),))
    return itertools.cycle([NativeLinear(matrix, None, kernels=kernels) for _ in range(_WEIGHT_BYTES // stored.nbytes)])


def _matmul(kernels: native.Kernels, linears: Iterator[NativeLinear], rows: int) -> Call:
    first = next(linears)
    states = torch.randn(rows, first.in_features, dtype=_DTYPE)
    out = states.new_zeros(rows, first.out_features)
    return lambda: kernels.matmul(states, next(linears).arguments, None, out)


def _attention(kernels: native.Kernels, rows: int) -> Call:
    length = CONTEXT + rows
    scratch = Scratch(length, [KV_SHAPE] * LAYERS, context=length, dtype=_DTYPE, device=_CPU)
    scratch.add_session("bench", CONTEXT, rows)
    plan = StepPlan(0, (Slice("bench", CONTEXT, (0,) * rows, 1, _SAMPLING, CONTEXT),))
    layout = Layout(1, TorchOptions().query_tile, max_blocks=1, device=_CPU, ragged=True)
    attention = NativeAttention(kernels, layout.lay_out(plan, scratch.table), scratch.store)
    arguments = layer_arguments(KV_SHAPE, HEADS, {})
    qkv = torch.randn(rows, (HEADS + 2 * KV_SHAPE.kv_heads) * KV_SHAPE.key_dim, dtype=_DTYPE)
    cos, sin = kernels.rotary(torch.arange(rows), torch.rand(KV_SHAPE.key_dim // 2), 1.0)
    layers = itertools.cycle(range(LAYERS))
    return lambda: attention.attend_with_rope(next(layers), arguments, qkv, cos, sin)


def _calls(kernels: native.Kernels) -> Iterator[tuple[str, Call]]:
    for weights in MATRICES:
        linears = _linears(kernels, weights)
        for step, rows in STEPS.items():
            yield f"{weights} matmul, {step}", _matmul(kernels, linears, rows)
    for step, rows in STEPS.items():
        yield f"attention, {step}", _attention(kernels, rows)
    logits = 3 * torch.randn(4, VOCAB, dtype=_DTYPE)
    yield "sampling 4 rows", partial(NativeSampler(kernels), logits, [Row(_SAMPLING, 0)] * len(logits))


def _seconds_per_call(call: Call) -> float:
    num_calls = 0
    elapsed_s = 0.0
    started = time.perf_counter()
    while elapsed_s < _SAMPLE_S:
        call()
        num_calls += 1
        elapsed_s = time.perf_counter() - started
    return elapsed_s / num_calls


def main() -> None:
    torch.manual_seed(0)
    torch.set_num_threads(min(THREADS, torch.get_num_threads()))
    kernels = native.find(_DTYPE, _CPU)
    if not isinstance(kernels, native.Kernels):
        raise SystemExit(f"This benchmark needs the CPU kernels: {kernels.why}")
    calls = dict(_calls(kernels))
    print(json.dumps(list(calls)), flush=True)
    for line in sys.stdin:
        print(kernels.team.hold(partial(_seconds_per_call, calls[line.strip()])), flush=True)


if __name__ == "__main__":
    main()
