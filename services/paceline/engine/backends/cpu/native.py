"""ctypes bindings for the C++ kernels, which take tensor addresses, and the choice of their variant.

Kernels exist for float32 and bfloat16 on the CPUs listed in ``variants``. ``PACELINE_KERNELS`` forces one variant, or
``torch`` for none.
"""

from __future__ import annotations

import ctypes
import os
from array import array
from collections.abc import Callable, Sequence
from enum import IntEnum
from functools import cache
from pathlib import Path

import torch
from torch import Tensor

from paceline.common.runtime.programs.command import log_line
from paceline.common.runtime.programs.process import NOTE
from paceline.common.types.errors import InvalidRequest, Unavailable
from paceline.engine.backends.cpu import amx, openmp
from paceline.engine.backends.cpu.compilation import compiled_library, permitted_variants
from paceline.engine.backends.cpu.team import ThreadTeam
from paceline.engine.backends.cpu.variants import AMX, KERNELS_ENV, NATIVE, PORTABLE, Variant, runnable
from paceline.engine.backends.interface import AUTO, FallbackReason, torch_matmuls_requested
from paceline.engine.hardware import processor
from paceline.engine.layers.activations import Activation

_NAMES = {torch.float32: "float32", torch.bfloat16: "bfloat16"}
MAX_KEY_DIM = 1024  # size of the kernels' buffer for one rotated key


class NormKind(IntEnum):
    """``NormKind`` of kernels.h."""

    ROUNDED_TWICE = 0  # Llama's
    UNIT_OFFSET = 1  # that of Gemma 3 and Qwen3.5
    ROUNDED_ONCE = 2  # that of Gemma 4, gpt-oss and OLMo


class KvSource(IntEnum):
    """``KvSource`` of kernels.h."""

    KEYS_AND_VALUES = 0
    KEYS_AS_VALUES = 1
    EARLIER_LAYER = 2


class NormArguments(ctypes.Structure):
    """``Norm`` of kernels.h."""

    _fields_ = [("weight", ctypes.c_void_p), ("eps", ctypes.c_double), ("kind", ctypes.c_long)]


class LayerArguments(ctypes.Structure):
    """``Layer`` of kernels.h."""

    _fields_ = [
        ("pages", ctypes.c_void_p), ("page_stride", ctypes.c_long),
        ("heads", ctypes.c_long), ("kv_heads", ctypes.c_long), ("key_dim", ctypes.c_long),
        ("value_dim", ctypes.c_long), ("window", ctypes.c_long),
        ("scaling", ctypes.c_double), ("softcap", ctypes.c_double),
        ("query_norm", NormArguments), ("key_norm", NormArguments),
        ("non_causal", ctypes.c_long), ("unrotated_dims", ctypes.c_long), ("output_gate", ctypes.c_long),
        ("value_norm", NormArguments), ("kv_source", ctypes.c_long), ("sinks", ctypes.c_void_p),
        ("has_window_pages", ctypes.c_long),
    ]  # fmt: skip


class RecurrenceArguments(ctypes.Structure):
    """``Recurrence`` of kernels.h."""

    _fields_ = [
        ("states", ctypes.c_void_p), ("state_stride", ctypes.c_long),
        ("logs", ctypes.c_void_p), ("log_stride", ctypes.c_long), ("log_row_stride", ctypes.c_long),
        ("channels", ctypes.c_long), ("taps", ctypes.c_long), ("key_heads", ctypes.c_long),
        ("value_heads", ctypes.c_long), ("key_dim", ctypes.c_long), ("value_dim", ctypes.c_long),
        ("inputs", ctypes.c_long), ("logged_inputs", ctypes.c_long), ("outputs", ctypes.c_long),
        ("matrix_floats", ctypes.c_long), ("weights", ctypes.c_void_p), ("bias", ctypes.c_void_p),
        ("decay_rates", ctypes.c_void_p), ("decay_biases", ctypes.c_void_p), ("norm", ctypes.c_void_p),
        ("eps", ctypes.c_double), ("tiled_heads", ctypes.c_long),
    ]  # fmt: skip


class LinearArguments(ctypes.Structure):
    """``Linear`` of kernels.h."""

    _fields_ = [
        ("weights", ctypes.c_void_p), ("scales", ctypes.c_void_p), ("bias", ctypes.c_void_p),
        ("block_format", ctypes.c_long), ("outputs", ctypes.c_long), ("next", ctypes.c_void_p),
    ]  # fmt: skip


class ExpertsArguments(ctypes.Structure):
    """``Experts`` of kernels.h."""

    _fields_ = [
        ("count", ctypes.c_long), ("used", ctypes.c_long), ("inner", ctypes.c_long),
        ("gate_up_projs", ctypes.c_void_p), ("down_projs", ctypes.c_void_p), ("activation", ctypes.c_long),
        ("router", LinearArguments), ("normalises", ctypes.c_long), ("scales", ctypes.c_void_p),
        ("router_norm", NormArguments), ("input_norm", NormArguments),
        ("shared_output_norm", NormArguments), ("output_norm", NormArguments),
    ]  # fmt: skip


class LayerInputArguments(ctypes.Structure):
    """``LayerInput`` of kernels.h."""

    _fields_ = [
        ("width", ctypes.c_long), ("values", ctypes.c_void_p), ("row_stride", ctypes.c_long),
        ("gate_proj", LinearArguments), ("out_proj", LinearArguments), ("norm", NormArguments),
    ]  # fmt: skip


class DecoderArguments(ctypes.Structure):
    """``Decoder`` of kernels.h."""

    _fields_ = [
        ("attention", LayerArguments),
        ("qkv_proj", LinearArguments), ("o_proj", LinearArguments),
        ("gate_up_proj", LinearArguments), ("down_proj", LinearArguments),
        ("attention_norm", NormArguments), ("mlp_norm", NormArguments),
        ("width", ctypes.c_long), ("inner", ctypes.c_long),
        ("attention_output_norm", NormArguments), ("mlp_output_norm", NormArguments),
        ("activation", ctypes.c_long), ("rotary_offset", ctypes.c_long),
        ("recurrence", RecurrenceArguments), ("experts", ExpertsArguments),
        ("layer_input", LayerInputArguments), ("output_scale", ctypes.c_double),
        ("all_queries_norm", NormArguments), ("all_keys_norm", NormArguments),
    ]  # fmt: skip


class InjectedArguments(ctypes.Structure):
    """``Injected`` of layers.cpp."""

    _fields_ = [("attention", LayerArguments), ("kv_proj", LinearArguments)]


class StepArguments(ctypes.Structure):
    """``Step`` of kernels.h."""

    _fields_ = [
        ("tiles", ctypes.c_void_p), ("pages", ctypes.c_void_p), ("count", ctypes.c_long), ("threads", ctypes.c_long),
        ("state_rows", ctypes.c_void_p), ("num_state_rows", ctypes.c_long), ("window_pages", ctypes.c_void_p),
    ]  # fmt: skip


class ModelArguments(ctypes.Structure):
    """``Model`` of draft.cpp."""

    _fields_ = [
        ("decoders", ctypes.c_void_p), ("layers", ctypes.c_long),
        ("embedding", ctypes.c_void_p), ("embedding_scale", ctypes.c_double), ("norm", NormArguments),
        ("head", LinearArguments), ("vocab", ctypes.c_long),
        ("frequencies", ctypes.c_void_p), ("scalings", ctypes.c_void_p),
        ("num_rotary_tables", ctypes.c_long), ("num_frequencies", ctypes.c_long), ("sketch", ctypes.c_void_p),
    ]  # fmt: skip


class DraftStepArguments(ctypes.Structure):
    """``DraftStep`` of draft.cpp."""

    _fields_ = [
        ("attention", StepArguments), ("rows", ctypes.c_long), ("sequences", ctypes.c_long),
        ("tokens", ctypes.c_void_p), ("positions", ctypes.c_void_p), ("last_rows", ctypes.c_void_p),
        ("noise_keys", ctypes.c_void_p), ("options", ctypes.c_void_p),
        ("sampled", ctypes.c_void_p), ("confidences", ctypes.c_void_p),
        ("states", ctypes.c_void_p), ("cos", ctypes.c_void_p), ("sin", ctypes.c_void_p),
        ("workspace", ctypes.c_void_p), ("logits", ctypes.c_void_p),
        ("runners_up", ctypes.c_void_p), ("odds", ctypes.c_void_p), ("num_runners_up", ctypes.c_long),
    ]  # fmt: skip


class BlockHeadsArguments(ctypes.Structure):
    """``BlockHeads`` of draft.cpp."""

    _fields_ = [
        ("steps", ctypes.c_long), ("target_ids", ctypes.c_void_p), ("target_vocab", ctypes.c_long),
        ("markov_embedding", ctypes.c_void_p), ("markov", LinearArguments), ("rank", ctypes.c_long),
        ("confidence", ctypes.c_void_p),
    ]  # fmt: skip


class InputArguments(ctypes.Structure):
    """``Inputs`` of kernels.h."""

    _fields_ = [
        ("query", ctypes.c_void_p), ("key", ctypes.c_void_p), ("value", ctypes.c_void_p),
        ("query_row", ctypes.c_long), ("query_head", ctypes.c_long), ("key_row", ctypes.c_long),
        ("key_head", ctypes.c_long), ("value_row", ctypes.c_long), ("value_head", ctypes.c_long),
        ("cos", ctypes.c_void_p), ("sin", ctypes.c_void_p), ("rotated", ctypes.c_void_p), ("out", ctypes.c_void_p),
    ]  # fmt: skip


class Kernels:
    """The kernels for one dtype. Tensor arguments are contiguous and of that dtype unless stated otherwise."""

    def __init__(
        self, library: ctypes.CDLL, variant: Variant, dtype: torch.dtype, fallback: FallbackReason | None = None
    ) -> None:
        self.library = library
        self.variant = variant
        self.fallback = fallback  # why a better variant is not in use
        self.identity = variant.identity  # equal identities give bitwise identical results
        self.dtype = dtype
        name = _NAMES[dtype]
        pointer, long, double = ctypes.c_void_p, ctypes.c_long, ctypes.c_double
        self._norm = _function(library, f"norm_{name}", *[pointer] * 3, *[long] * 3)
        self._gate = _function(library, f"gate_{name}", pointer, pointer, *[long] * 4)
        self._soft_cap = _function(library, f"soft_cap_{name}", pointer, long, double, long)
        self._rotary = _function(library, f"rotary_{name}", pointer, pointer, double, pointer, pointer, long, long)
        self._sample = {key: _function(library, f"draw_{_NAMES[key]}", *[pointer] * 4, *[long] * 3) for key in _NAMES}
        self._matmul = _function(library, f"product_{name}", *[pointer] * 4, *[long] * 4)
        self.attend = _function(library, f"attend_{name}", pointer, pointer, pointer)
        self.recur = _function(library, f"recur_{name}", *[pointer] * 4)
        self.experts = _function(library, f"experts_{name}", *[pointer] * 5, *[long] * 3)
        self.layers = _function(library, f"layers_{name}", pointer, long, *[pointer] * 5, long)
        self.draft_step = _function(library, f"draft_step_{name}", pointer, pointer)
        self.draft_block = _function(library, f"draft_block_{name}", pointer, pointer, pointer)
        self.draft_prediction = _function(library, f"draft_prediction_{name}", *[pointer] * 6)
        self.draft_sketch = _function(library, "draft_sketch", *[pointer] * 3, *[long] * 3)
        self.draft_estimate = _function(library, f"draft_estimate_{name}", pointer, pointer, long, long)
        self.draft_refine = _function(library, f"draft_refine_{name}", *[pointer] * 7, long, long)
        self.inject = _function(library, f"inject_{name}", pointer, long, *[pointer] * 5, long, long)
        self.pack_blocks = _function(library, "pack_blocks", pointer, pointer, *[long] * 6)
        self.expand_blocks = _function(library, "expand_blocks", pointer, pointer, *[long] * 4)
        self.team = ThreadTeam(_function(library, "hold_team", pointer, ctypes.py_object, long))

    @property
    def portable(self) -> bool:
        """Whether results are bitwise identical to those on other CPUs."""
        return self.variant.numerics == PORTABLE

    @property
    def uses_bf16_dot(self) -> bool:
        """Whether matmuls use the hardware's bfloat16 dot products."""
        return self.dtype == torch.bfloat16 and not self.portable

    @property
    def pairs_int8(self) -> bool:
        """Whether per-output int8 weights are packed for the AVX512-BF16 dot product."""
        return self.dtype == torch.bfloat16 and self.variant.numerics == NATIVE

    def matmul(self, rows: Tensor, linear: LinearArguments, residual: Tensor | None, out: Tensor) -> None:
        """out = residual + (rows · weightsᵀ + bias). rows: [N, k]; linear: packed weights; out: [N, n]."""
        assert rows.is_contiguous(), rows.stride()
        self._matmul(
            rows.data_ptr(), ctypes.addressof(linear), None if residual is None else residual.data_ptr(),
            out.data_ptr(), rows.shape[0], rows.shape[1], out.shape[1], torch.get_num_threads(),
        )  # fmt: skip

    def norm(self, rows: Tensor, weight: Tensor, eps: float, kind: NormKind = NormKind.ROUNDED_TWICE) -> Tensor:
        """RMSNorm of rows [N, width]."""
        out, norm = torch.empty_like(rows), NormArguments(weight.data_ptr(), eps, kind)
        self._norm(rows.data_ptr(), ctypes.addressof(norm), out.data_ptr(), *rows.shape, torch.get_num_threads())
        return out

    def gate(self, gate_up: Tensor, activation: Activation = Activation.SILU) -> Tensor:
        """Compute activation(gate) · up, [N, width], from the concatenated [N, 2 * width]."""
        rows, width = gate_up.shape[0], gate_up.shape[1] // 2
        out = gate_up.new_empty(rows, width)
        self._gate(gate_up.data_ptr(), out.data_ptr(), rows, width, activation, torch.get_num_threads())
        return out

    def soft_cap(self, logits: Tensor, limit: float) -> None:
        """Replace each logit by tanh(logit / limit) · limit."""
        self._soft_cap(logits.data_ptr(), logits.numel(), limit, torch.get_num_threads())

    def rotary(self, positions: Tensor, frequencies: Tensor, scaling: float) -> tuple[Tensor, Tensor]:
        """Rotary cosines and sines, times ``scaling``, each [N, dim].

        ``positions`` is int64 [N]; ``frequencies`` is float32 [dim / 2], in radians per position.
        """
        cos, sin = (torch.empty(len(positions), 2 * len(frequencies), dtype=self.dtype) for _ in range(2))
        self._rotary(
            positions.data_ptr(), frequencies.data_ptr(), scaling, cos.data_ptr(), sin.data_ptr(), len(positions),
            len(frequencies),
        )  # fmt: skip
        return cos, sin

    def sample(self, logits: Tensor, noise_keys: array[int], options: array[float]) -> Tensor:
        """Sample one token per row, as int64 [R].

        ``logits`` is bfloat16 or float32 [R, V]; ``noise_keys`` (int64) and ``options`` (float64) are [R, 4].
        """
        rows, vocab = logits.shape
        assert logits.is_contiguous(), logits.stride()
        tokens = torch.empty(rows, dtype=torch.int64)
        self._sample[logits.dtype](
            logits.data_ptr(), noise_keys.buffer_info()[0], options.buffer_info()[0], tokens.data_ptr(), rows, vocab,
            torch.get_num_threads(),
        )  # fmt: skip
        return tokens


def kernels(dtype: torch.dtype, device: torch.device, numerics: str = AUTO) -> Kernels | None:
    """Like ``find``, but returns None if kernels are unavailable."""
    found = find(dtype, device, numerics)
    return found if isinstance(found, Kernels) else None


def find(dtype: torch.dtype, device: torch.device, numerics: str = AUTO) -> Kernels | FallbackReason:
    """Find the kernels for a dtype, building them if necessary.

    ``numerics`` is ``portable``, ``native``, ``amx`` or ``auto``; anything else raises InvalidRequest. ``auto`` is
    portable for float32, which has no faster path.
    """
    if numerics not in {AUTO, PORTABLE, NATIVE, AMX}:
        raise InvalidRequest("numerics", expected=f"{AUTO}, {PORTABLE}, {NATIVE} or {AMX}", got=numerics)
    if device.type != "cpu" or dtype not in _NAMES:
        unsupported = str(dtype).removeprefix("torch.") if device.type == "cpu" else device.type
        return FallbackReason(f"the CPU kernels do not support {unsupported}", "on a CPU, use bfloat16 or float32")
    forced = os.environ.get(KERNELS_ENV, "")
    if forced == "torch":
        return FallbackReason(f"{KERNELS_ENV}=torch disables the CPU kernels", f"unset {KERNELS_ENV}")
    if dtype != torch.bfloat16 and numerics == AUTO:
        numerics = PORTABLE
    candidates = [variant for variant in permitted_variants() if numerics in {AUTO, variant.numerics}]
    if not candidates:
        supported = ", ".join(f"{variant.name} ({variant.numerics})" for variant in variants()) or "none"
        requested = f"{KERNELS_ENV}={forced}" if forced else "kernels" if numerics == AUTO else f"{numerics} kernels"
        needed = {NATIVE: "AVX512-BF16", AMX: "AMX"}.get(numerics, "AVX2 and FMA, or 64-bit Arm")
        hint = f"unset {KERNELS_ENV}" if forced else f"use a processor with {needed}"
        return FallbackReason(f"{requested}: this processor supports {supported}", hint)
    return choose(candidates, dtype, load, _self_test)


def choose(
    candidates: Sequence[Variant],
    dtype: torch.dtype,
    load_library: Callable[[Variant], ctypes.CDLL | FallbackReason],
    self_test: Callable[[ctypes.CDLL], amx.Report],
) -> Kernels | FallbackReason:
    """Load the first candidate, or the second if the first is AMX and does not work here."""
    variant, *others = candidates
    if variant.numerics == AMX and others and torch_matmuls_requested():
        variant = others[0]  # that setting keeps the numerics class of earlier releases
    library, fallback = load_library(variant), None
    if variant.numerics == AMX:
        if not isinstance(library, FallbackReason):
            library = amx.enable(library, self_test(library), required=not others) or library
        if isinstance(library, FallbackReason) and others:
            variant, fallback = others[0], library
            library = load_library(variant)
    return library if isinstance(library, FallbackReason) else Kernels(library, variant, dtype, fallback)


@cache  # so that all engines and cache keys of a process agree
def _self_test(library: ctypes.CDLL) -> amx.Report:
    return amx.run_self_test(amx.self_test_command(openmp.shared_runtime(), library))


def variants() -> tuple[Variant, ...]:
    """The variants this machine can run, best first."""
    return runnable(processor().flags)


@cache  # bounded by the number of variants
def load(variant: Variant) -> ctypes.CDLL | FallbackReason:
    """Load a variant's library: the bundled one, a cached build, or a new build."""
    try:
        runtime = openmp.shared_runtime()
    except Unavailable as error:
        return FallbackReason(str(error), "install a torch built with libgomp, and preload no other OpenMP runtime")
    try:
        ctypes.CDLL(str(runtime), mode=os.RTLD_NOLOAD | ctypes.RTLD_GLOBAL)  # exposes its symbols to the kernels
        if variant.bundled.is_file():
            return ctypes.CDLL(str(variant.bundled))
        library = compiled_library(variant, _announce).resolve()
        exposed = _writable_by_others(library)
        if exposed is not None:
            return FallbackReason(
                f"refusing to load code from {exposed}, which other users can modify",
                "if you trust its contents, run `chmod go-w` on it; otherwise remove it or change PACELINE_HOME",
            )
        return ctypes.CDLL(str(library))
    except (Unavailable, OSError) as error:
        return FallbackReason(str(error), "install a C++ compiler (g++), or a wheel of Paceline for this platform")


def _announce(line: str) -> None:
    log_line("engine", f"{NOTE}{line}")


def _writable_by_others(library: Path) -> Path | None:
    """Return the first of cache root, folder and library that a user other than this one or root could modify."""
    for path in (library.parent.parent, library.parent, library):
        status = path.lstat()
        if status.st_uid not in {0, os.geteuid()} or status.st_mode & 0o022:
            return path
    return None


def _function(library: ctypes.CDLL, name: str, *types: type) -> ctypes._NamedFuncPointer:
    function: ctypes._NamedFuncPointer = library[f"paceline_{name}"]
    function.argtypes = types
    function.restype = None
    return function
