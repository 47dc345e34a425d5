"""A Hugging Face model made ready for the engine: its attention routed, its layers fused where they can be, its linear
layers replaced."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn

from paceline.engine.backends.cpu import native
from paceline.engine.backends.cpu.attention import NativeAttention, layer_arguments
from paceline.engine.backends.cpu.fused import (
    FusedLayer,
    FusedModel,
    FusedNorm,
    FusedStack,
    Witness,
    is_llama,
    rotary_of,
    witnessing,
)
from paceline.engine.backends.cpu.native import Kernels
from paceline.engine.backends.cpu.variants import PORTABLE
from paceline.engine.batch import KV_BLOCK, Layout
from paceline.engine.interface import Slice, StepPlan
from paceline.engine.kv_cache.store import LayerShape
from paceline.engine.layers import attention
from paceline.engine.layers.linear import (
    FreeLinear,
    MakeLinear,
    NativeLinear,
    RoundingLinear,
    TiledLinear,
    inputs_divide,
    packing_works,
    replace_linears,
)
from paceline.engine.layers.quantisation import Scheme, quantise
from paceline.engine.loader import probe
from paceline.engine.loader.weights import refusing
from paceline.types.errors import Unsupported

_WITNESS_ROWS = probe.CONTEXT_MIN
_TILE = 16  # rows, where they cannot be computed one by one
_VECTORS = 64  # numbers that torch's loops take at once, at most; the rest of a tensor goes through other code


@dataclass(frozen=True, slots=True)
class Products:
    """How linear layers are multiplied by."""

    name: str  # native, packed, plain or free; native int8, int4 or w8a8
    row_tile: int
    make: MakeLinear  # of weights as they are
    make_layer: MakeLinear  # of a model's layers: quantised, if its weights are
    make_head: MakeLinear
    native: bool
    quantisation: str = "none"


@dataclass(frozen=True, slots=True)
class Prepared:
    """What became of a model."""

    shapes: list[LayerShape]
    layout: Layout
    kernels: Kernels | None
    products: Products
    fused: int  # layers that run fused
    whole: FusedModel | None  # where nothing of a forward pass is left to torch

    @property
    def portable(self) -> bool:
        """Whether other processors compute the same bits."""
        return self.whole is not None and self.kernels is not None and self.kernels.portable

    def __str__(self) -> str:
        """For people."""
        by = f"kernels {self.kernels.variant.name}" if self.kernels else "torch alone"
        numerics = "portable" if self.portable else "this kind of machine's own"
        return f"{by}, products {self.products.name}, layers fused {self.fused} of {len(self.shapes)}, bits {numerics}"

    def facts(self) -> dict[str, str]:
        """What of it fixes bits."""
        tile = self.layout.query_tile
        return {
            "rotary": self.whole.rotary.fingerprint() if self.whole else "torch",
            "row_tile": str(self.layout.row_tile),
            "matmul": self.products.name,
            "quantisation": self.products.quantisation,
            "attention": "native" if self.kernels else f"float32 tree, query tile {tile}, block {KV_BLOCK}",
            "native": self.kernels.identity if self.kernels else "none",
            "fused_layers": str(self.fused),
        }


@torch.inference_mode()
def prepare(
    model: Any,
    layout: Layout,
    *,
    row_tile: int | None,
    deterministic: bool = True,
    scheme: Scheme | None = None,
    numerics: str = native.AUTO,
) -> Prepared:
    """Change ``model`` in place. ``layout`` is that of a model yet unknown; row_tile None is what suits the products;
    with a scheme, weights of linear layers are quantised; ``numerics`` is of ``native.find``.

    Raises Unsupported for models whose bits could not be kept, or not be what ``numerics`` asks for, InvalidRequest for
    unknown ``numerics``.
    """
    device, dtype = layout.device, model.dtype
    attention.register()
    model.set_attn_implementation(attention.NAME)
    found = native.find(dtype, device, numerics)
    if isinstance(found, native.Without) and numerics != native.AUTO:
        raise Unsupported("numerics", got=f"{numerics}: {found.why}", hint=found.hint)
    kernels = found if isinstance(found, Kernels) else None
    layers = _decoder_layers(model)
    shape_probe, witnesses = _witness(model, layers, device)
    shapes = shape_probe.shapes(model.config.get_text_config())
    if any(shape.key_dim > native.MAX_KEY_DIM for shape in shapes):
        kernels = None
    # Where rows share no vector register, torch computes each the same way whatever their number; else whole tiles of
    # one size have to.
    vectors = inputs_divide(model, _VECTORS) and all(shape.key_dim % _VECTORS == 0 for shape in shapes)
    least = row_tile or (1 if vectors else _TILE)
    products = _products(model, device, kernels, row_tile, least, deterministic=deterministic)
    if scheme is not None:
        products = _quantised(model, kernels, products, least, scheme)
    layout = replace(layout, row_tile=products.row_tile, ragged=kernels is not None)
    fusing = None if kernels is None else _Fusing(shapes, layout, kernels, products, quantised=scheme is not None)
    fused, whole = 0, None
    if fusing is not None:
        fused = fusing.fuse(layers, shape_probe.options, witnesses)
    replace_linears(model, products.make_layer, model.get_output_embeddings(), products.make_head)
    if fusing is not None and fused == len(shapes) and products.native:
        whole = fusing.whole(model, layers, witnesses[0])
        layout = replace(layout, row_tile=row_tile or 1) if whole else layout
    prepared = Prepared(shapes, layout, kernels, products, fused, whole)
    if numerics == PORTABLE and not prepared.portable:
        raise Unsupported(
            "numerics",
            got=f"portable, of a model that runs on {prepared}",
            hint="portable bits are for models of Llama's shape, in deterministic mode; use numerics=auto",
        )
    return prepared


def _products(
    model: Any, device: torch.device, kernels: Kernels | None, row_tile: int | None, least: int, *, deterministic: bool
) -> Products:
    """Which products a model runs on with its weights as they are. ``least``: rows that need each other's company."""
    dtype: torch.dtype = model.dtype
    if not deterministic:
        make = _free(device, dtype)
        return Products("free", 1, make, make, make, native=False)
    if kernels is not None and kernels.multiplies and inputs_divide(model, 2):
        make = _native(kernels)
        return Products("native", least, make, make, make, native=True)
    on_cpu = device.type == "cpu"
    tile = row_tile or (_TILE if on_cpu else 64)
    packed = on_cpu and packing_works(dtype, tile)
    if on_cpu and not packed and row_tile is None and dtype.itemsize < 4:
        tile = least  # torch multiplies such rows one by one: padding a tile would cost as much as real rows

    def tiled(weight: Tensor, bias: Tensor | None) -> nn.Module:
        return TiledLinear(weight, bias, row_tile=tile, packed=packed)

    return Products("packed" if packed else "plain", tile, tiled, tiled, tiled, native=False)


def _quantised(model: nn.Module, kernels: Kernels | None, products: Products, least: int, scheme: Scheme) -> Products:
    """The products of quantised weights: of their integers, or of the numbers they stand for."""
    if kernels is not None and inputs_divide(model, 4):
        name, make = f"native {scheme.name}", _native(kernels)
        layer, head = _native_integers(kernels, scheme.bits, scheme.inputs), _native_integers(kernels, scheme.head_bits)
        return Products(name, least, make, layer, head, native=True, quantisation=str(scheme))
    layer, head = (_dequantising(products.make, bits) for bits in (scheme.bits, scheme.head_bits))
    if scheme.inputs:
        layer = _rounding(layer)
    return replace(products, make_layer=layer, make_head=head, quantisation=str(scheme))


def _native(kernels: Kernels) -> MakeLinear:
    return lambda weight, bias: NativeLinear(weight, bias, kernels=kernels)


def _native_integers(kernels: Kernels, bits: int, rounds: int = 0) -> MakeLinear:
    return lambda weight, bias: NativeLinear(quantise(weight, bits), bias, kernels=kernels, rounds=rounds)


def _rounding(make: MakeLinear) -> MakeLinear:
    return lambda weight, bias: RoundingLinear(make(weight, bias))


def _dequantising(make: MakeLinear, bits: int) -> MakeLinear:
    return lambda weight, bias: make(quantise(weight, bits).dequantised(weight.dtype), bias)


def _free(device: torch.device, dtype: torch.dtype) -> MakeLinear:
    packed = device.type == "cpu" and packing_works(dtype, _WITNESS_ROWS)
    return lambda weight, bias: FreeLinear(weight, bias, packed=packed)


def _decoder_layers(model: Any) -> nn.ModuleList:
    """The list a model's decoder runs through; empty where it is kept differently."""
    layers = getattr(model.get_decoder(), "layers", None)
    return layers if isinstance(layers, nn.ModuleList) else nn.ModuleList()


def _witness(model: Any, layers: nn.ModuleList, device: torch.device) -> tuple[probe.ShapeProbe, dict[int, Witness]]:
    shape_probe = probe.ShapeProbe()
    config = model.config.get_text_config()
    rows = torch.arange(_WITNESS_ROWS, device=device)[None]
    tokens = (7 + 31 * rows) % config.vocab_size
    context = getattr(config, "max_position_embeddings", None) or _WITNESS_ROWS
    positions = rows * (context - 1) // (_WITNESS_ROWS - 1)  # the first, the last, and some between
    with (
        refusing(type(model).__name__),
        attention.attending(shape_probe),
        witnessing([*layers], positions) as witnesses,
    ):
        model.get_decoder()(input_ids=tokens, position_ids=positions, use_cache=False)
    return shape_probe, witnesses


class _Fusing:
    """Replaces a decoder's layers by fused ones, which it runs on what the layers they replace were given."""

    def __init__(
        self, shapes: list[LayerShape], layout: Layout, kernels: Kernels, products: Products, *, quantised: bool
    ) -> None:
        self._shapes, self._kernels, self._products, self._quantised = shapes, kernels, products, quantised
        scratch = probe.Scratch(
            _WITNESS_ROWS, shapes, context=_WITNESS_ROWS, dtype=kernels.dtype, device=layout.device, masked=False
        )
        scratch.session("witness", 0, _WITNESS_ROWS)
        tokens = (0,) * _WITNESS_ROWS
        plan = StepPlan(0, (Slice("witness", 0, tokens, samples=0, sampling=probe.GREEDY, prompt_len=1),))
        batch = layout.lay_out(plan, scratch.table)
        self._rows = batch.input_ids.shape[1]
        self._attention = NativeAttention(kernels, batch, scratch.store)

    def fuse(self, layers: nn.ModuleList, options: dict[int, dict[str, Any]], witnesses: dict[int, Witness]) -> int:
        """Fuse the layers that can be; returns how many. ``options``: of each layer's attention."""
        self._norm = type(getattr(layers[0], "input_layernorm", None)) if layers else None
        fused = 0
        for place, layer in enumerate(layers):
            made = self._fused(place, layer, options.get(place, {}), witnesses.get(place))
            if made is not None:
                layers[place] = made
                fused += 1
        return fused

    def whole(self, model: Any, layers: nn.ModuleList, witness: Witness) -> FusedModel | None:
        """Run all layers, which are fused, in one call, and what is around them on the kernels as well. None if
        something is left to torch, or if transformers' way through the model computes something else.

        Args:
            model: its linear layers are replaced.
            witness: of the first layer.
        """
        decoder = model.get_decoder()
        decoder.layers = nn.ModuleList([FusedStack([*layers], self._kernels)])
        rotary = rotary_of(decoder, witness, self._kernels)
        if rotary is None or type(getattr(decoder, "norm", None)) is not self._norm:
            return None
        decoder.rotary_emb, decoder.norm = rotary, FusedNorm(decoder.norm, self._kernels)
        whole = FusedModel(model, rotary)
        positions = torch.arange(self._rows)[None]
        tokens = (5 + 17 * positions) % model.config.get_text_config().vocab_size
        with attention.attending(self._attention):
            theirs = model(input_ids=tokens, position_ids=positions, use_cache=False).logits[0]
            ours = whole.logits(whole.states(tokens, positions), positions[0])
        return whole if torch.equal(theirs, ours) else None

    def _fused(self, place: int, layer: Any, options: dict[str, Any], witness: Witness | None) -> FusedLayer | None:
        shape = self._shapes[place]
        with attention.attending(probe.ShapeProbe()):
            if witness is None or not is_llama(layer, shape, options, witness):
                return None
        arguments = layer_arguments(shape, layer.self_attn.q_proj.out_features // shape.key_dim, options)
        candidate = FusedLayer(layer, arguments, self._kernels, self._products.make)
        if not self._passes(candidate, witness):
            return None
        # A shape that is right with weights as they are is right with any.
        make = self._products.make_layer
        return FusedLayer(layer, arguments, self._kernels, make) if self._quantised else candidate

    def _passes(self, layer: FusedLayer, witness: Witness) -> bool:
        """Whether a fused layer computes what its original did."""
        cos, sin = (self._padded(part) for part in witness.position_embeddings)
        with attention.attending(self._attention):
            output: Tensor = layer(self._padded(witness.inputs), position_embeddings=(cos, sin))
        return witness.agrees(output[:, :_WITNESS_ROWS])

    def _padded(self, rows: Tensor) -> Tensor:
        return nn.functional.pad(rows, (0, 0, 0, self._rows - rows.shape[1]))
