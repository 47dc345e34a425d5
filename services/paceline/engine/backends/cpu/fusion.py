"""Replaces the parts of a model that match Llama's by their fused versions.

A layer counts as Llama-shaped if it has the modules of ``layer_parts``, and ``layer_formula`` reproduces its output
bitwise at positions across the whole context. Other layers stay as transformers runs them, because their differences
may be small or appear only late in the context. The kernels are compared with one layer of each kind.
"""

import ctypes
import hashlib
from collections.abc import Callable
from functools import cache
from typing import Any

import torch
from torch import Tensor, nn

from paceline.engine import probe
from paceline.engine.backends.cpu.attention import NativeAttention
from paceline.engine.backends.cpu.draft_step import DraftBuffers, NativeDraftStepper, StepContext
from paceline.engine.backends.cpu.fused import FusedLayer, FusedNorm, FusedRotary, FusedStack
from paceline.engine.backends.cpu.layer_formula import AttentionParts, LayerParts, with_both_halves
from paceline.engine.backends.cpu.layer_parts import find_parts
from paceline.engine.backends.cpu.native import Kernels, ModelArguments
from paceline.engine.backends.cpu.prediction_step import NativePredictionStep
from paceline.engine.backends.interface import PredictionInput
from paceline.engine.backends.unfused import kernel_check
from paceline.engine.batch import ImageRows, Layout
from paceline.engine.kv_cache.pages import BlockTable
from paceline.engine.kv_cache.store import KVStore
from paceline.engine.layers.attention import attention_function, use_attention
from paceline.engine.layers.linear import Linears
from paceline.engine.layers.matrix import Matrix
from paceline.engine.models import llama
from paceline.engine.models.layer_sample import only_layers, stand_ins
from paceline.engine.models.taps import decoder_layers

_MIN_SAME_ROUTING = 0.5  # of the traced rows


class NativeModel:
    """Implements ``FusedModel`` for a model whose layers, rotary embedding and final norm are all fused."""

    def __init__(self, model: Any, kernels: Kernels) -> None:
        decoder = model.get_decoder()
        self.portable = kernels.portable
        self._kernels = kernels
        self._embedding = model.get_input_embeddings()
        self._embedding_table: Tensor | None = None  # expanded, for draft steps
        self._rotary: FusedRotary = decoder.rotary_emb
        self._stack: FusedStack = decoder.layers[0]
        self._norm: FusedNorm = getattr(decoder, _final_norm_name(decoder))
        self._head = model.get_output_embeddings()
        self._decoder = decoder
        self.logit_cap: float | None = getattr(model.config.get_text_config(), "final_logit_softcapping", None)

    def rotary_fingerprint(self) -> str:
        data = self._rotary.frequencies.numpy().tobytes() + self._rotary.scalings.numpy().tobytes()
        return hashlib.sha256(data).hexdigest()[:16]

    def hold_threads[T](self, work: Callable[[], T]) -> T:
        return self._kernels.team.hold(work)

    def hidden_states(self, tokens: Tensor, positions: Tensor, images: ImageRows | None = None) -> Tensor:
        rotation = self._rotary(self._embedding.weight, positions)
        embedded, decoder, layer_inputs = self._embedding(tokens), self._decoder, None
        if images is not None:
            embedded = images.replace_in(embedded)
        if _has_layer_inputs(decoder):
            layer_inputs = decoder.project_per_layer_inputs(embedded, decoder.get_per_layer_inputs(tokens))
        states: Tensor = self._norm(self._stack(embedded, layer_inputs, position_embeddings=rotation))
        return states

    def logits(self, states: Tensor, rows: Tensor) -> Tensor:
        logits: Tensor = self._head(states[0].index_select(0, rows))
        if self.logit_cap:
            self._kernels.soft_cap(logits, self.logit_cap)
        return logits

    def draft_stepper(self, table: BlockTable, store: KVStore, max_rows: int) -> NativeDraftStepper | None:
        scale = _embedding_scale(self._embedding)
        if scale is None or self.logit_cap or _has_layer_inputs(self._decoder) or len(set(self._rotary.dims)) > 1:
            return None
        if self._embedding_table is None:
            self._embedding_table = Matrix((self._embedding.weight,)).dense().contiguous()
        model = self._arguments()
        model.embedding = self._embedding_table.data_ptr()
        model.embedding_scale = scale
        sketch = None if self._head.stored is None else self._head.sketch(self._head.stored)
        return NativeDraftStepper(model, self._kernels, self._step_context(table, store, max_rows), sketch)

    def prediction_step(
        self, parts: PredictionInput, table: BlockTable, store: KVStore, max_rows: int
    ) -> NativePredictionStep:
        return NativePredictionStep(self._arguments(), self._kernels, self._step_context(table, store, max_rows), parts)

    def _step_context(self, table: BlockTable, store: KVStore, max_rows: int) -> StepContext:
        buffers = DraftBuffers(list(self._stack.decoders), self._head.out_features, self._kernels.dtype, max_rows)
        return StepContext(self._stack, table, store, buffers)

    def _arguments(self) -> ModelArguments:
        return ModelArguments(
            decoders=ctypes.addressof(self._stack.decoders),
            layers=len(self._stack.decoders),
            norm=self._norm.arguments,
            head=self._head.arguments,
            vocab=self._head.out_features,
            frequencies=self._rotary.frequencies.data_ptr(),
            scalings=self._rotary.scalings.data_ptr(),
            num_rotary_tables=len(self._rotary.scalings),
            num_frequencies=self._rotary.dims[0] // 2,
        )


def fuse_layers(kernels: Kernels, model: Any, trace: probe.ModelTrace, linears: Linears, layout: Layout) -> int:
    layers = decoder_layers(model)
    # All are verified before any is packed, so that a layer's expanded weights do not add to the peak memory.
    fusers = {
        index: _verify_layer(kernels, layers[index], index, trace, linears=linears, layout=layout)
        for index in range(min(len(layers), len(trace.shapes)))
    }
    if getattr(model.config.get_text_config(), "num_kv_shared_layers", 0) and not all(fusers.values()):
        return 0  # an unfused layer could not get the keys and values of a fused one
    num_fused = 0
    for index in list(fusers):
        if fuse := fusers.pop(index):  # which releases the original weights
            layers[index] = fuse()
            num_fused += 1
    return num_fused


def _verify_layer(
    kernels: Kernels, layer: Any, index: int, trace: probe.ModelTrace, *, linears: Linears, layout: Layout
) -> Callable[[], FusedLayer] | None:
    """Return what fuses the layer, or None if the result would differ from it."""
    options, recorded = trace.attention_options[index], trace.layers.get(index)
    parts = find_parts(layer, trace.shapes)
    if parts is None or (parts.needs_native_linears and linears.make_experts is None):
        return None

    @cache
    def fuse() -> FusedLayer:
        return FusedLayer(index, parts, options, kernels, linears.make_layer)

    def kernels_agree() -> bool:
        assert recorded is not None
        # Not quantised, or that error could hide a fault.
        fused = FusedLayer(index, parts, options, kernels, linears.make) if linears.quantises else fuse()
        output = _replay(fused, parts, recorded, *_scratch_attention(kernels, trace, layout))
        close = _within_rounding(output, recorded, parts)
        # Where two experts score almost alike, rounding may choose the other.
        return bool(close.all() if parts.mixture is None else close.float().mean() >= _MIN_SAME_ROUTING)

    def reproduces_the_layer() -> bool:
        if recorded is None:
            return False
        if (representative := trace.representatives[index]) == index:
            return _follows_formula(layer, parts, options, recorded) and trace.verify(
                kernel_check(index), kernels_agree
            )
        with stand_ins(layer):
            follows_formula = _follows_formula(layer, parts, options, recorded)
        return follows_formula and trace.verdicts.get(f"layer {representative}", False)

    return fuse if trace.verify(f"layer {index}", reproduces_the_layer) else None


def _replay(
    fused: FusedLayer, parts: LayerParts, recorded: probe.LayerTrace, attention: NativeAttention, num_rows: int
) -> Tensor:
    def padded(rows: Tensor) -> Tensor:
        return nn.functional.pad(rows, (0, 0, 0, num_rows - probe.TRACE_ROWS))

    mixer = parts.mixer
    layer_input = None if recorded.layer_input is None else padded(recorded.layer_input)
    with use_attention(attention):
        if isinstance(mixer, AttentionParts) and recorded.shared_kv is not None:
            key, value = map(padded, recorded.shared_kv)
            attention_function(mixer.module, key, key, value, None)  # stores them, as the earlier layer would have
        rotation = tuple(map(padded, recorded.position_embeddings))
        output: Tensor = fused(padded(recorded.inputs), layer_input, position_embeddings=rotation)
    return output[:, : probe.TRACE_ROWS]


def fuse_model(kernels: Kernels, model: Any, trace: probe.ModelTrace, layout: Layout) -> NativeModel | None:
    """Stack the layers if all are fused with native matmuls, then try to fuse the operations around them."""
    layers = [layer for layer in decoder_layers(model) if isinstance(layer, FusedLayer)]
    if sum(layer.is_native for layer in layers) != len(trace.shapes):
        return None
    decoder, stack = model.get_decoder(), FusedStack(layers, kernels)
    norm_name = _final_norm_name(decoder)
    has_known_norm = type(getattr(decoder, norm_name, None)) is layers[0].norm_type
    rotary = _fused_rotary(model, trace, kernels) if has_known_norm else None
    if rotary is None:
        if not _has_layer_inputs(decoder) and trace.verify("one rotation", lambda: _share_rotation(trace)):
            decoder.layers = nn.ModuleList([stack])
        return None
    decoder.rotary_emb, layer_tables = rotary
    for arguments, table in zip(stack.decoders, layer_tables, strict=True):
        arguments.rotary_offset = sum(decoder.rotary_emb.dims[:table])
    decoder.layers = nn.ModuleList([stack])
    if _has_layer_inputs(decoder):
        _fuse_layer_inputs(decoder, kernels)
    setattr(decoder, norm_name, FusedNorm(getattr(decoder, norm_name), kernels))
    fused = NativeModel(model, kernels)

    def reproduces_the_model() -> bool:
        """The model's own forward method may do more, such as scaling embeddings or logits."""
        attention, num_rows = _scratch_attention(kernels, trace, layout)
        positions = torch.arange(num_rows)[None]
        tokens = (5 + 17 * positions) % model.config.get_text_config().vocab_size
        with use_attention(attention), only_layers(model, set(trace.representatives)):
            expected = model(input_ids=tokens, position_ids=positions, use_cache=False).logits[0]
            ours = fused.logits(fused.hidden_states(tokens, positions), positions[0])
        if fused.logit_cap:  # tanh is rounded differently
            return torch.allclose(expected, ours, 4 * torch.finfo(ours.dtype).eps, 1e-6 * fused.logit_cap)
        return torch.equal(expected, ours)

    return fused if trace.verify("model", reproduces_the_model) else None


def _has_layer_inputs(decoder: nn.Module) -> bool:
    return hasattr(decoder, "embed_tokens_per_layer")


def _fuse_layer_inputs(decoder: Any, kernels: Kernels) -> None:
    """Give the per-layer embeddings of all layers to the first, which is the stack."""
    decoder.per_layer_projection_norm = FusedNorm(decoder.per_layer_projection_norm, kernels)
    project = decoder.project_per_layer_inputs
    decoder.project_per_layer_inputs = lambda *inputs: project(*inputs).flatten(2).unsqueeze(2)


def _final_norm_name(decoder: nn.Module) -> str:
    return "embedding_norm" if hasattr(decoder, "embedding_norm") else "norm"  # the first is LFM2's name for it


def _share_rotation(trace: probe.ModelTrace) -> bool:
    """From the model's own rotary embedding, a stack gets only its first layer's cosines and sines."""
    first = trace.layers[0].position_embeddings
    return all(all(map(torch.equal, first, layer.position_embeddings)) for layer in trace.layers.values())


def _scratch_attention(kernels: Kernels, trace: probe.ModelTrace, layout: Layout) -> tuple[NativeAttention, int]:
    """Create attention for one sequence as long as the trace. Also returns the padded row count."""
    length = probe.TRACE_ROWS
    options = {"dtype": kernels.dtype, "device": layout.device, "recurrent": trace.recurrent_shapes}
    scratch = probe.Scratch(length, trace.shapes, context=length, sessions=1, zero_on_reuse=False, **options)
    plan = scratch.prefill_plan((0,) * length)
    scratch.table.begin(plan)
    batch = layout.lay_out(plan, scratch.table)
    return NativeAttention(kernels, batch, scratch.store), batch.input_ids.shape[1]


def _follows_formula(layer: Any, parts: LayerParts, options: dict[str, Any], recorded: probe.LayerTrace) -> bool:
    rotary_dim = parts.mixer.rotary_dim if isinstance(parts.mixer, AttentionParts) else 0
    cos, _ = with_both_halves(recorded.position_embeddings, rotary_dim)
    if options.get("softcap") is not None or rotary_dim not in (0, cos.shape[-1]):
        return False
    if type(layer) is llama.Layer:  # its forward method is the formula
        return True
    with use_attention(probe.ShapeProbe()):  # the attention that the trace was recorded with
        return torch.equal(parts.compute(recorded, **options), recorded.output)


def _within_rounding(output: Tensor, recorded: probe.LayerTrace, parts: LayerParts) -> Tensor:
    """Return for each row whether it is within its own rounding error, plus a small fraction of the layer's update."""
    expected = recorded.output.float()
    squared_update = (expected - recorded.inputs.float()).square()
    update_rms = squared_update.mean().sqrt()
    if parts.output_norms:  # a large weight in one of them multiplies its channel's error too
        update_rms = update_rms + squared_update.mean(dim=1).sqrt()
    output_tolerance, update_tolerance = (1e-5, 1e-4) if recorded.output.dtype == torch.float32 else (2**-7, 0.1)
    if parts.output_scale is not None:  # the residual is rounded up to four times instead of twice
        output_tolerance *= 2
    allowed = expected.abs() * output_tolerance + update_rms * update_tolerance
    return ((output.float() - expected).abs() <= allowed).all(-1)


def _fused_rotary(model: Any, trace: probe.ModelTrace, kernels: Kernels) -> tuple[FusedRotary, list[int]] | None:
    """Return a replacement for the rotary embedding and each layer's table in it, or None if values would differ."""
    original = getattr(model.get_decoder(), "rotary_emb", None)
    layer_types = getattr(model.config.get_text_config(), "layer_types", None) or ()
    per_type = bool(layer_types) and not hasattr(original, "inv_freq")
    layer_prefixes = [f"{layer_types[index]}_" if per_type else "" for index in range(len(trace.shapes))]
    prefixes = sorted(set(layer_prefixes))
    frequencies: list[Any] = [getattr(original, f"{prefix}inv_freq", None) for prefix in prefixes]
    scalings: list[Any] = [getattr(original, f"{prefix}attention_scaling", None) for prefix in prefixes]
    if not all(isinstance(table, Tensor) and table.dim() == 1 for table in frequencies):
        return None
    if not all(isinstance(scaling, float | int) for scaling in scalings):
        return None
    rotary = FusedRotary(frequencies, scalings, kernels, getattr(original, "mrope_section", None))
    layer_tables = list(map(prefixes.index, layer_prefixes))
    tolerance = 2**-7 if kernels.dtype == torch.bfloat16 else 1e-5

    def matches(index: int) -> bool:
        recorded, table = trace.layers[index], layer_tables[index]
        ours = (part[None] for part in rotary.rotations(recorded.positions)[table])
        pairs = zip(ours, with_both_halves(recorded.position_embeddings, rotary.dims[table]), strict=True)
        return all(a.shape == b.shape and torch.allclose(a.float(), b.float(), 0, tolerance) for a, b in pairs)

    verified = trace.verify("rotary", lambda: all(map(matches, range(len(layer_tables)))))
    return (rotary, layer_tables) if verified else None


def _embedding_scale(embedding: Any) -> float | None:
    """Return the factor that follows the table lookup, or None if the embedding does anything else."""
    if type(embedding) is nn.Embedding:
        return 1.0
    scale = getattr(embedding, "embed_scale", None)
    if not isinstance(embedding, nn.Embedding) or not isinstance(scale, Tensor) or scale.dim():
        return None
    scale = scale.to(embedding.weight.dtype)
    tokens = torch.linspace(0, embedding.num_embeddings - 1, probe.TRACE_ROWS).long()
    expected = nn.functional.embedding(tokens, embedding.weight) * scale
    return float(scale) if torch.equal(embedding(tokens), expected) else None
