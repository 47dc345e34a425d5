"""The recorded cases: every kernel in both dtypes, with shapes that are not multiples of the vector width."""

import math
import random
from dataclasses import dataclass

import torch
from paceline.engine.backends.cpu.attention import layer_arguments
from paceline.engine.backends.cpu.fused import workspace_width
from paceline.engine.backends.cpu.native import (
    DecoderArguments,
    ExpertsArguments,
    InjectedArguments,
    InputArguments,
    KvSource,
    LayerArguments,
    LayerInputArguments,
    LinearArguments,
    NormArguments,
    NormKind,
    RecurrenceArguments,
    StepArguments,
)
from paceline.engine.backends.cpu.packing import PackedLayout
from paceline.engine.kv_cache.shapes import LayerShape, RecurrentShape
from paceline.engine.layers.activations import Activation
from paceline.engine.layers.block_formats import FORMATS
from paceline.engine.layers.matrix import Matrix
from paceline.engine.layers.quantisation import PER_OUTPUT_INT8
from paceline.engine.loader.checkpoint.model_files import EARLIER_BLOCK_TYPES
from torch import Tensor

from tests.kernels.calls import Case, Location
from tests.models.blocks_kit import random_blocks, stored

PAGE = 16  # positions
UNQUANTISED, INT8 = None, PER_OUTPUT_INT8
EPS = 1e-5
THREADS = 2
_NAMES = {torch.float32: "float32", torch.bfloat16: "bfloat16"}


def all_cases() -> list[Case]:
    made = (matmuls, block_matmuls, rows, rotations, layers, windows, injections, draws)
    with_gemma_options = [make(dtype, gemma=True) for dtype in _NAMES for make in (rows, layers)]
    hybrid = [make(dtype) for dtype in _NAMES for make in (recurrences, mixtures)]
    extended = [extended_layers(dtype) for dtype in _NAMES]
    small = [block_matmuls(dtype, small=True) for dtype in _NAMES]
    olmo = [olmo_layer(dtype) for dtype in _NAMES]
    return [make(dtype) for dtype in _NAMES for make in made] + with_gemma_options + hybrid + small + extended + olmo


def noise(*shape: int, dtype: torch.dtype, seed: int, spread: float = 1.0) -> Tensor:
    """Approximately normal values that do not depend on any library version: sums of four uniform variates."""
    source = random.Random(seed)
    numbers = [sum(source.getrandbits(20) for _ in range(4)) / 2**20 - 2 for _ in range(math.prod(shape))]
    scaled = torch.tensor(numbers, dtype=torch.float64) * (spread * math.sqrt(3))
    return scaled.float().to(dtype).view(shape)  # torch releases differ in how they round float64 to bfloat16


def matmuls(dtype: torch.dtype) -> Case:
    """Matmul with floating-point and per-output int8 weights, with row counts that reach every code path."""
    case = Case(f"products {_NAMES[dtype]}")
    outputs, inputs = 37, 36
    bias = case.given(noise(outputs, dtype=dtype, seed=1))
    x = noise(13, inputs, dtype=dtype, seed=2)
    residual = noise(13, outputs, dtype=dtype, seed=3)
    x_at, residual_at = case.given(x), case.given(residual)
    for kind in (UNQUANTISED, INT8):
        linear = _linear(case, noise(outputs, inputs, dtype=dtype, seed=4, spread=0.3), kind, bias)
        for count in (1, 3, 6, 13):
            added = residual_at if count % 2 else None
            out = case.made(count * outputs * dtype.itemsize)
            at = case.structure(linear)
            case.call(_name("product", dtype), x_at, at, added, out, count, inputs, outputs, THREADS)
    return case


def block_matmuls(dtype: torch.dtype, *, small: bool = False) -> Case:
    """Matmul in block formats, as one layer whose parts are chained, and with weights that we quantise."""
    case = Case(f"{'small ' * small}block products {_NAMES[dtype]}")
    names = [name for name in FORMATS if (name in EARLIER_BLOCK_TYPES) != small]
    outputs, inputs, count = 19, 256, 5
    x = case.given(noise(count, inputs, dtype=dtype, seed=1))
    following = None
    for name in names:
        part = _linear(
            case, stored(name, random_blocks(name, outputs, inputs, spread=0.5 / 3), dtype), FORMATS[name], None
        )
        part.next = following and following.address
        following = case.structure(part)
    width = outputs * len(names)
    out = case.made(count * width * dtype.itemsize)
    case.call(_name("product", dtype), x, following, None, out, count, inputs, width, THREADS)
    for name in () if small else ("Q8_0", "Q4_1"):
        linear = case.structure(_linear(case, noise(37, 36, dtype=dtype, seed=2, spread=0.3), FORMATS[name], None))
        case.call(
            _name("product", dtype), x, linear, None, case.made(count * 37 * dtype.itemsize), count, 36, 37, THREADS
        )
    return case


def rows(dtype: torch.dtype, *, gemma: bool = False) -> Case:
    """RMSNorm and the gated activation, on tiny and huge values."""
    case = Case(f"{'gemma ' * gemma}rows {_NAMES[dtype]}")
    width = 43
    parts = [
        noise(2, 2 * width, dtype=dtype, seed=seed, spread=spread)
        for seed, spread in enumerate((1.0, 1e-41, 1e-20, 1e18))
    ]
    x = torch.cat(parts)
    x[0, :4] = torch.tensor([math.inf, 0.0, -0.0, 3e38])  # no NaN: its sign depends on the processor
    count, size = len(x), dtype.itemsize
    both, activation = case.given(x), Activation.GELU_TANH if gemma else Activation.SILU
    case.call(_name("gate", dtype), both, case.made(count * width * size), count, width, activation, THREADS)
    norm = case.structure(_norm(case, 2 * width, dtype, 9, unit_offset=gemma))
    finite = count - 1  # a norm of an infinity is NaN
    out = case.made(finite * 2 * width * size)
    case.call(_name("norm", dtype), both.plus(2 * width * size), norm, out, finite, 2 * width, THREADS)
    return case


def rotations(dtype: torch.dtype) -> Case:
    """RoPE cosines and sines."""
    case = Case(f"rotations {_NAMES[dtype]}")
    positions = torch.tensor([0, 1, 15, 4095, 131_071, 1_000_000])
    half = 21
    frequencies = torch.tensor([10_000 ** (-i / half) for i in range(half)], dtype=torch.float32)
    size = len(positions) * 2 * half * dtype.itemsize
    case.call(
        _name("rotary", dtype), case.given(positions), case.given(frequencies), 1.25, case.made(size), case.made(size),
        len(positions), half,
    )  # fmt: skip
    return case


def layers(dtype: torch.dtype, *, gemma: bool = False) -> Case:
    """Two decoder layers, with one session in its second attention block and one at its start."""
    case = Case(f"{'gemma ' * gemma}layers {_NAMES[dtype]}")
    width, inner, heads, kv_heads, dim = 20, 32 if gemma else 12, 2, 1, 8
    count, size = 7, dtype.itemsize
    step = _step(case, tiles=[(0, 4, 62, 0), (4, 3, 0, 8)], pages=[1, 1, 1, 2, 3, 0, 0, 0, 4, 0, 0, 0])
    pages = _pages(case, dtype, 5, layers=2, kv_heads=kv_heads, dim=dim)
    queries, keys = heads * dim, kv_heads * dim
    decoders = []
    for layer, kinds in enumerate(((UNQUANTISED, UNQUANTISED, INT8, UNQUANTISED), (INT8, INT8, UNQUANTISED, INT8))):
        shapes = ((queries + 2 * keys, width), (width, queries), (2 * inner, width), (width, inner))
        linears = [
            _linear(case, noise(*shape, dtype=dtype, seed=10 * layer + index, spread=0.3), kind, None)
            for index, (shape, kind) in enumerate(zip(shapes, kinds, strict=True))
        ]
        norms = [_norm(case, width, dtype, 50 + 2 * layer + index, unit_offset=gemma) for index in range(2)]
        decoders.append(DecoderArguments(pages.layer(layer, heads), *linears, *norms, width, inner))
        if gemma:
            _add_gemma_options(case, decoders[-1], layer, dtype)
    x = case.changed(noise(count, width, dtype=dtype, seed=60))
    cos, sin = (case.given(noise(2 if gemma else 1, count, dim, dtype=dtype, seed=seed)) for seed in (61, 62))
    scratch = case.scratch(count * (width + (3 * heads + 2 * kv_heads) * dim + 3 * inner) * size)
    case.call(_name("layers", dtype), case.structure(*decoders), len(decoders), step, x, cos, sin, scratch, count)
    return case


def _add_gemma_options(case: Case, decoder: DecoderArguments, layer: int, dtype: torch.dtype) -> None:
    attention = decoder.attention
    attention.query_norm, attention.key_norm, decoder.attention_output_norm, decoder.mlp_output_norm = (
        _norm(case, width, dtype, 80 + 4 * layer + index, unit_offset=True)
        for index, width in enumerate((attention.key_dim, attention.key_dim, decoder.width, decoder.width))
    )
    attention.window = 0 if layer else 9
    decoder.activation, decoder.rotary_offset = Activation.GELU_TANH, layer * attention.key_dim


def windows(dtype: torch.dtype) -> Case:
    """Multi-head attention: with a sliding window, and non-causal with QK-norm as in a drafter."""
    case = Case(f"windows {_NAMES[dtype]}")
    heads, kv_heads, dim, count, size = 4, 2, 18, 5, dtype.itemsize
    step = _step(case, tiles=[(0, 5, 10, 0)], pages=[1, 0, 0, 0])
    query = case.given(noise(count, heads, dim, dtype=dtype, seed=1))
    key, value = (case.given(noise(count, kv_heads, dim, dtype=dtype, seed=seed)) for seed in (2, 3))
    cos, sin = (case.given(noise(count, dim, dtype=dtype, seed=seed)) for seed in (4, 5))
    norm = _norm(case, dim, dtype, 6)
    rotated = case.scratch(count * heads * dim * size)
    pages = _pages(case, dtype, 2, layers=1, kv_heads=kv_heads, dim=dim)
    for window, whole in ((7, False), (0, True)):
        layer = pages.layer(0, heads)
        layer.window, layer.non_causal = window, whole
        if whole:
            layer.query_norm = layer.key_norm = norm
        turned = (cos.address, sin.address, rotated.address) if whole else (None, None, None)
        out = case.made(count * heads * dim * size)
        inputs = InputArguments(
            query.address, key.address, value.address, heads * dim, dim, kv_heads * dim, dim, kv_heads * dim, dim,
            *turned, out.address,
        )  # fmt: skip
        case.call(_name("attend", dtype), case.structure(layer), step, case.structure(inputs))
    return case


def injections(dtype: torch.dtype) -> Case:
    """Keys and values of a drafter's context features."""
    case = Case(f"injections {_NAMES[dtype]}")
    width, kv_heads, dim, count, size = 12, 1, 6, 3, dtype.itemsize
    step = _step(case, tiles=[(0, 3, 14, 0)], pages=[1, 2, 0, 0])
    layer = _pages(case, dtype, 3, layers=1, kv_heads=kv_heads, dim=dim, checked=True).layer(0, heads=2)
    layer.key_norm = _norm(case, dim, dtype, 1)
    linear = _linear(case, noise(2 * kv_heads * dim, width, dtype=dtype, seed=2, spread=0.3), UNQUANTISED, None)
    x = case.given(noise(count, width, dtype=dtype, seed=3))
    cos, sin = (case.given(noise(count, dim, dtype=dtype, seed=seed)) for seed in (4, 5))
    scratch = case.scratch(count * 2 * kv_heads * dim * size)
    injected = case.structure(InjectedArguments(layer, linear))
    case.call(_name("inject", dtype), injected, 1, step, x, cos, sin, scratch, count, width)
    return case


def draws(dtype: torch.dtype) -> Case:
    """Sampling: greedy, untruncated, with top-k, top-p and min-p, and from NaN logits."""
    case = Case(f"draws {_NAMES[dtype]}")
    options = [
        (0.0, 0, 1.0, 0.0), (1.0, 0, 1.0, 0.0), (0.3, 0, 1.0, 0.0), (1.0, 20, 1.0, 0.0), (0.8, 0, 0.7, 0.0),
        (1.0, 0, 1.0, 0.1), (1.5, 40, 0.6, 0.02), (1.0, 0, 1.0, 0.0),
    ]  # fmt: skip
    count, vocab = len(options), 277
    logits = noise(count, vocab, dtype=dtype, seed=1, spread=2.0)
    logits[2, :200] = -math.inf
    logits[-1, 7] = math.nan
    places = torch.tensor([(977 * row, 31 + row, 5 * row, row % 3) for row in range(count)], dtype=torch.int64)
    table = torch.tensor(options, dtype=torch.float64)
    tokens = case.made(8 * count)
    case.call(
        _name("draw", dtype), case.given(logits), case.given(places), case.given(table), tokens, count, vocab, THREADS
    )
    return case


def recurrences(dtype: torch.dtype) -> Case:
    """Both recurrent layers: two replayed rows, two stops after the same row, and two drafts."""
    case = Case(f"hybrid recurrences {_NAMES[dtype]}")
    count, log_rows = 4, 2
    state_rows = case.given(torch.tensor([0, count, 0, log_rows, 2, 4, 2, 4, 1, *[0] * 6]))
    step = case.structure(StepArguments(None, None, 0, THREADS, state_rows.address, 1))
    for shape in (RecurrentShape(19, 3), RecurrentShape(2 * 5 + 2 * 18, 4, 1, 2, 5, 18)):
        sizes = {"weights": shape.taps * shape.channels, "bias": shape.channels}
        sizes |= {"decay_rates": 2, "decay_biases": 2, "norm": 18}
        weights = {name: noise(size, dtype=torch.float32, seed=size) for name, size in sizes.items()}
        weights["decay_rates"] = -weights["decay_rates"].abs()
        source = noise(shape.state_floats, dtype=torch.float32, seed=1)
        if shape.value_heads:
            source[: shape.matrix_floats].view(-1, 32)[:, shape.value_dim :] = 0  # the padding of each strip
        dimensions = ("channels", "taps", "key_heads", "value_heads", "key_dim", "value_dim")
        dimensions += ("inputs", "logged_inputs", "outputs", "matrix_floats")
        recurrence = RecurrenceArguments(
            states=case.changed(torch.cat([source, torch.zeros(2 * len(source))])).address,
            state_stride=len(source),
            logs=case.changed(noise(2, log_rows, shape.logged_inputs, dtype=dtype, seed=2)).address,
            log_stride=log_rows * shape.logged_inputs,
            log_row_stride=shape.logged_inputs,
            eps=EPS,
            **{name: getattr(shape, name) for name in dimensions},
            **{name: case.given(weight).address for name, weight in weights.items()},
        )
        inputs = case.given(noise(count, shape.inputs, dtype=dtype, seed=3, spread=2.0))
        out = case.made(count * shape.outputs * dtype.itemsize)
        case.call(_name("recur", dtype), case.structure(recurrence), step, inputs, out)
    return case


def mixtures(dtype: torch.dtype) -> Case:
    """Experts that are chosen elsewhere, and a layer with gated attention, a router and a shared expert."""
    case = Case(f"hybrid mixtures {_NAMES[dtype]}")
    width, inner, dim, num_experts, count, size = 12, 8, 8, 3, 3, dtype.itemsize

    def linear(outputs: int, inputs: int, seed: int) -> LinearArguments:
        return _linear(case, noise(outputs, inputs, dtype=dtype, seed=seed, spread=0.3), INT8, None)

    gate_ups = case.structure(*(linear(2 * inner, width, seed) for seed in range(num_experts)))
    downs = case.structure(*(linear(width, inner, 10 + seed) for seed in range(num_experts)))
    experts = ExpertsArguments(num_experts, 2, inner, gate_ups.address, downs.address, Activation.SILU)
    x = noise(count, width, dtype=dtype, seed=20)
    chosen = case.given(torch.tensor([[2, 0], [0, 1], [2, 1]]))
    weights, out = case.given(noise(count, 2, dtype=torch.float32, seed=21)), case.made(count * width * size)
    case.call(
        _name("experts", dtype), case.structure(experts), case.given(x), chosen, weights, out, count, width, THREADS
    )
    experts.router = linear(num_experts + 1, width, 22)
    attention = _pages(case, dtype, 2, layers=1, kv_heads=1, dim=dim).layer(0, heads=1)
    attention.output_gate = True
    linears = [linear(*shape, 30) for shape in ((4 * dim, width), (width, dim), (2 * inner, width), (width, inner))]
    norms = [_norm(case, width, dtype, seed) for seed in (31, 32)]
    decoder = case.structure(DecoderArguments(attention, *linears, *norms, width, inner, experts=experts))
    step = _step(case, tiles=[(0, count, 2, 0)], pages=[1, 0, 0, 0])
    cos, sin = (case.given(noise(count, dim, dtype=dtype, seed=seed)) for seed in (33, 34))
    scratch = case.scratch(count * (2 * width + 6 * dim + 3 * inner) * size)
    case.call(_name("layers", dtype), decoder, 1, step, case.changed(x), cos, sin, scratch, count)
    return case


def extended_layers(dtype: torch.dtype) -> Case:
    """Two layers with the options of Gemma 4 and gpt-oss; the second uses the first one's keys. Then a soft cap."""
    case = Case(f"extended layers {_NAMES[dtype]}")
    width, inner, dim, count, size = 12, 8, 8, 3, dtype.itemsize

    def linear(outputs: int, inputs: int, seed: int, spread: float = 0.3) -> LinearArguments:
        return _linear(case, noise(outputs, inputs, dtype=dtype, seed=seed, spread=spread), INT8, None)

    def norms(width: int, *seeds: int) -> list[NormArguments]:
        weights = (case.given(noise(width, dtype=dtype, seed=seed)) for seed in seeds)
        return [NormArguments(weight.address, EPS, NormKind.ROUNDED_ONCE) for weight in weights]

    def floats(length: int) -> int:
        return case.given(noise(length, dtype=torch.float32, seed=length)).address

    gate_ups = case.structure(*(linear(2 * inner, width, seed, spread=2.0) for seed in range(3)))  # beyond the clamp
    downs = case.structure(*(linear(width, inner, 10 + seed) for seed in range(3)))
    experts = ExpertsArguments(
        3, 2, inner, gate_ups.address, downs.address, Activation.CLAMPED_SWISH, linear(3, width, 20), 1, floats(3),
        *norms(width, 21, 22, 23, 24),
    )  # fmt: skip
    values = case.given(noise(count, 2 * inner, dtype=dtype, seed=25))
    layer_input = LayerInputArguments(
        inner, values.address, 2 * inner, linear(inner, width, 26), linear(width, inner, 27), *norms(width, 28)
    )
    pages, decoders = _pages(case, dtype, 2, layers=1, kv_heads=1, dim=dim), []
    for source in (KvSource.KEYS_AS_VALUES, KvSource.EARLIER_LAYER):
        attention = pages.layer(0, heads=2)
        attention.kv_source, attention.sinks, (attention.value_norm,) = source, floats(2), norms(dim, 30)
        shapes = (((4 - source) * dim, width), (width, 2 * dim), (2 * inner, width), (width, inner))
        linears = [linear(*shape, 31) for shape in shapes]
        parts = (*linears, *norms(width, 32, 33), width, inner, *norms(width, 34, 35))
        decoders.append(DecoderArguments(attention, *parts, output_scale=0.75))
    decoders[0].experts, decoders[1].layer_input = experts, layer_input
    step = _step(case, tiles=[(0, count, 2, 0)], pages=[1, 0, 0, 0])
    cos, sin = (case.given(noise(count, dim, dtype=dtype, seed=seed)) for seed in (36, 37))
    scratch = case.scratch(count * max(map(workspace_width, decoders)) * size)
    x = case.changed(noise(count, width, dtype=dtype, seed=38))
    case.call(_name("layers", dtype), case.structure(*decoders), 2, step, x, cos, sin, scratch, count)
    case.call(_name("soft_cap", dtype), case.changed(noise(37, dtype=dtype, seed=39, spread=40.0)), 37, 30.0, THREADS)
    return case


def olmo_layer(dtype: torch.dtype) -> Case:
    """A layer with norms of its outputs and across its heads, but none of its inputs."""
    case = Case(f"olmo layer {_NAMES[dtype]}")
    width, inner, heads, kv_heads, dim, count = 12, 8, 4, 2, 6, 3
    queries, keys = heads * dim, kv_heads * dim
    shapes = ((queries + 2 * keys, width), (width, queries), (2 * inner, width), (width, inner))
    linears = [_linear(case, noise(*shape, dtype=dtype, seed=1, spread=0.3), INT8, None) for shape in shapes]
    attention = _pages(case, dtype, 1, layers=1, kv_heads=kv_heads, dim=dim).layer(0, heads)
    decoder = DecoderArguments(attention, *linears, width=width, inner=inner)
    decoder.attention_output_norm = _norm(case, width, dtype, 2)
    decoder.mlp_output_norm = _norm(case, width, dtype, 3)
    decoder.all_queries_norm = _norm(case, queries, dtype, 4)
    decoder.all_keys_norm = _norm(case, keys, dtype, 5)
    step = _step(case, tiles=[(0, count, 2, 0)], pages=[0, 0, 0, 0])
    cos, sin = (case.given(noise(count, dim, dtype=dtype, seed=seed)) for seed in (6, 7))
    scratch = case.scratch(count * workspace_width(decoder) * dtype.itemsize)
    x = case.changed(noise(count, width, dtype=dtype, seed=8))
    case.call(_name("layers", dtype), case.structure(decoder), 1, step, x, cos, sin, scratch, count)
    return case


def _name(function: str, dtype: torch.dtype) -> str:
    return f"paceline_{function}_{_NAMES[dtype]}"


def _norm(case: Case, width: int, dtype: torch.dtype, seed: int, *, unit_offset: bool = False) -> NormArguments:
    return NormArguments(case.given(noise(width, dtype=dtype, seed=seed)).address, EPS, unit_offset)


def _linear(case: Case, weight, weight_format, bias: Location | None) -> LinearArguments:
    layout = PackedLayout(*weight.shape, weight.dtype, weight_format)
    packed = torch.empty(layout.num_bytes, dtype=torch.uint8)
    layout.pack(Matrix((weight,)), packed)
    return layout.arguments(case.given(packed).address, bias and bias.address)


def _step(case: Case, *, tiles: list[tuple[int, int, int, int]], pages: list[int]) -> Location:
    at, listed = (case.given(torch.tensor(each, dtype=torch.int64)) for each in (tiles, pages))
    return case.structure(StepArguments(at.address, listed.address, len(tiles), THREADS))


@dataclass(frozen=True, slots=True)
class _Pages:
    """Random KV pages. Each holds the keys and values of all layers, layer by layer."""

    location: Location
    layers: int
    kv_heads: int
    dim: int
    size: int  # bytes per element

    def layer(self, number: int, heads: int) -> LayerArguments:
        """Return the arguments for plain attention over one layer."""
        both = 2 * PAGE * self.kv_heads * self.dim  # elements of K and V
        out = layer_arguments(LayerShape(self.kv_heads, self.dim, self.dim), heads, {})
        out.pages = self.location.plus(number * both * self.size).address
        out.page_stride = self.layers * both
        return out


def _pages(
    case: Case, dtype: torch.dtype, count: int, *, layers: int, kv_heads: int, dim: int, checked: bool = False
) -> _Pages:
    tensor = noise(count, layers * 2 * PAGE * kv_heads * dim, dtype=dtype, seed=70)
    location = case.changed(tensor) if checked else case.given(tensor)
    return _Pages(location, layers, kv_heads, dim, dtype.itemsize)
