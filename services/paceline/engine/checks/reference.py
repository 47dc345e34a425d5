"""Reference logits from transformers for a few tokens, which an engine is compared with at a model's first load.

Only one layer of each kind and the last layer are run; see ``layer_sample``.

Importing transformers takes longer than loading a model. For models that do not otherwise need it, the reference is
computed once in a subprocess and cached:

    python -m paceline.engine.checks.reference FOLDER DTYPE LAYERS|all TARGET.safetensors
"""

import contextlib
import math
import os
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from importlib.metadata import version
from pathlib import Path
from typing import Any

import torch
import xxhash
from safetensors.torch import load, save
from torch import Tensor

from paceline.common.types.errors import Described, InvalidRequest
from paceline.engine import probe
from paceline.engine.layers import attention
from paceline.engine.layers.linear import select_outputs
from paceline.engine.layers.matrix import StoredMatrix
from paceline.engine.loader import cache_folder, subprocesses
from paceline.engine.loader.checkpoint.hugging_face import load_model
from paceline.engine.loader.checkpoint.weights import as_invalid_request
from paceline.engine.loader.identity import fingerprint
from paceline.engine.loader.storage import reference_files
from paceline.engine.models.layer_sample import only_layers, replaced_forward, representatives, stand_ins
from paceline.engine.models.taps import decoder_layers

TOLERANCE_ENV = "PACELINE_LOGIT_TOLERANCE"

_MAX_TOKENS = 64
_MIN_COLUMNS = 4096  # evenly spaced vocabulary entries that are compared; fewer than twice as many are kept
_WIRING_COLUMNS = 256
_VERSION = 3  # of the cached files
_CHECKSUM_BYTES = 8
# Bounds on the RMS error relative to the logits' standard deviation. Rounding causes about 1e-5 in float32 and a few
# hundredths in bfloat16. One wrong tensor causes about 1.
_TOLERANCE_FLOAT32 = 0.01
_TOLERANCE_HALF = 0.15
_TOLERANCE_INT8 = 0.3
_TOLERANCE_WIRING = 0.05  # one layer's rounding on another processor


@dataclass(frozen=True, slots=True)
class Reference:
    tokens: Tensor  # int64 [N]
    layers: Tensor  # int64; those that were run
    logits: Tensor  # [N, some columns]
    wiring: Tensor = field(default_factory=lambda: torch.empty(0))  # see ``_wiring``; set by ``cached``

    def first(self, count: int | None) -> Reference:
        """Keep at most ``count`` positions."""
        return replace(self, tokens=self.tokens[:count], logits=self.logits[:count])

    def check(self, logits: Tensor, *, int8_activations: bool = False, has_experts: bool = False) -> None:
        """Raise InvalidRequest unless ``logits`` [N, V] for the tokens and layers are the same up to rounding."""
        squared_errors = (_subsample(logits) - self.logits).square().mean(1) / self.logits.var()
        # Rounding chooses other experts at some positions, which the median leaves out.
        typical = squared_errors.median() if int8_activations or has_experts else squared_errors.mean()
        tolerance = _TOLERANCE_FLOAT32 if logits.dtype == torch.float32 else _TOLERANCE_HALF
        _require_within(float(typical.sqrt()), _TOLERANCE_INT8 if int8_activations else tolerance)

    def check_wiring(self, model: Any) -> None:
        """Raise InvalidRequest unless each layer of ``models.llama`` matches transformers', with stand-in matrices."""
        outputs = _wiring(model)
        if len(outputs) != len(self.wiring):
            raise InvalidRequest("model", expected=f"{len(self.wiring) - 1} layers", got=len(outputs) - 1)
        for index, (ours, expected) in enumerate(zip(outputs, self.wiring, strict=True)):
            place = f" in layer {index}" if index < len(outputs) - 1 else " after the last layer"
            error = torch.dist(ours, expected) / expected.norm().clamp(min=1e-9)
            _require_within(float(error), _TOLERANCE_WIRING, place)


def _require_within(error: float, tolerance: float, place: str = "") -> None:
    if not error <= max(tolerance, _requested_tolerance()):  # or is NaN
        raise InvalidRequest(
            "model",
            expected="the logits that transformers computes",
            got=Described(f"a relative error of {error:.2g}{place}"),
            hint=f"PACELINE_KERNELS=torch disables the CPU kernels, and {TOLERANCE_ENV} raises the limit of "
            f"{tolerance:g}; please report this",
        )


def _requested_tolerance() -> float:
    text = os.environ.get(TOLERANCE_ENV) or "0"
    with contextlib.suppress(ValueError):
        if 0 <= float(text) < math.inf:
            return float(text)
    raise InvalidRequest(TOLERANCE_ENV, expected="a relative error such as 0.4", got=text)


def prompt(config: Any, tokens: Sequence[int] = ()) -> Tensor:
    """Fit the tokens, or else arbitrary ones, to a model's context and vocabulary."""
    tokens = tokens or [7 + 31 * position for position in range(_MAX_TOKENS)]
    length = min(_MAX_TOKENS, getattr(config, "max_position_embeddings", None) or _MAX_TOKENS)
    ids: Tensor = torch.tensor(tokens[:length]) % config.vocab_size
    return ids


@torch.inference_mode()
def compute(model: Any) -> Reference:
    """Run ``prompt`` through an unmodified model. Raises InvalidRequest if the logits are constant or not finite."""
    tokens = prompt(model.config.get_text_config())
    first_of_kind = representatives(model)
    layers = [layer for layer, first in enumerate(first_of_kind) if layer in (first, len(first_of_kind) - 1)]
    with only_layers(model, layers), _only_compared_columns(model.get_output_embeddings()):
        logits = model(input_ids=tokens[None], use_cache=False).logits[0]
    probe.require_usable(logits)
    return Reference(tokens, torch.tensor(layers, dtype=torch.int64), _subsample(logits))


def _only_compared_columns(head: Any) -> contextlib.AbstractContextManager[None]:
    if not isinstance(getattr(head, "weight", None), StoredMatrix) or head.bias is not None:
        return contextlib.nullcontext()
    columns = torch.arange(0, head.out_features, _column_step(head.out_features))
    return replaced_forward(head, select_outputs(head, columns))


@torch.inference_mode()
def _wiring(model: Any) -> Tensor:
    """Return the output of every layer, and then the logits, with a stand-in for each matrix.

    The positions span the whole context, where an error in the slowest rotary frequencies shows.
    """
    attention.register()
    model.set_attn_implementation(attention.NAME)
    outputs: list[Tensor] = []
    with contextlib.ExitStack() as stack:
        for layer in decoder_layers(model):
            stack.enter_context(layer.register_forward_hook(lambda _layer, _args, output: outputs.append(output)))
        stack.enter_context(only_layers(model, (), by_weights=True))
        stack.enter_context(stand_ins(model.get_output_embeddings(), by_weights=True))
        stack.enter_context(attention.use_attention(probe.ShapeProbe()))
        tokens, positions = probe.trace_inputs(model.config, torch.device("cpu"))
        outputs.append(model(input_ids=tokens, position_ids=positions, use_cache=False).logits)
    width = min(_WIRING_COLUMNS, *(output.shape[-1] for output in outputs))
    return torch.cat([output[..., :width] for output in outputs]).float()


def cached(folder: Path, *, dtype: torch.dtype, layers: int | None) -> Reference:
    """Return ``compute`` for a folder's model, computing it if it is not cached.

    Raises what ``load_model`` raises, and Unavailable if the subprocess fails.
    """
    path = reference_files.path(fingerprint(folder, layers), _variant(dtype))
    for candidate in (path, _path_beside(folder, dtype, layers)):
        with contextlib.suppress(OSError):
            content = candidate.read_bytes()
            if _with_checksum(content[_CHECKSUM_BYTES:]) == content:
                return Reference(**load(content[_CHECKSUM_BYTES:]))
    if "transformers.modeling_utils" in sys.modules:
        content = _serialised(folder, dtype, layers)
    else:
        with tempfile.TemporaryDirectory() as directory:
            target = Path(directory) / path.name
            arguments = [str(folder), _dtype_name(dtype), "all" if layers is None else str(layers), str(target)]
            subprocesses.run_reader("checks.reference", folder, arguments)
            content = target.read_bytes()
    cache_folder.write_cache_file(path, _with_checksum(content))
    return Reference(**load(content))


def store_beside(folder: Path, *, dtype: torch.dtype) -> None:
    """Leave the reference in a folder that is being converted. Unlike ``cached``, this needs no hash of the weights."""
    _path_beside(folder, dtype, None).write_bytes(_with_checksum(_serialised(folder, dtype, None)))


def _path_beside(folder: Path, dtype: torch.dtype, layers: int | None) -> Path:
    return folder / f"{layers or 'all'}-{_variant(dtype)}.reference"


def _variant(dtype: torch.dtype) -> str:
    return f"{_dtype_name(dtype)}-{version('transformers')}-{_VERSION}"


def _dtype_name(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")


def _with_checksum(content: bytes) -> bytes:
    return xxhash.xxh3_64_digest(content) + content


def _column_step(num_columns: int) -> int:
    return max(1, num_columns // _MIN_COLUMNS)


def _subsample(logits: Tensor) -> Tensor:
    return logits[:, :: _column_step(logits.shape[1])].float().cpu().contiguous()


def _serialised(folder: Path, dtype: torch.dtype, layers: int | None) -> bytes:
    with as_invalid_request(folder):
        model = load_model(folder, dtype=dtype, layers=layers, lazy=True)
        expected = compute(model)  # first, while the model has transformers' attention
        wiring = _wiring(model)
        probe.require_usable(wiring)  # or invalid weights would be reported as a fault of our definition
        return save(asdict(replace(expected, wiring=wiring)))


def main(arguments: list[str]) -> int:
    folder, dtype, layers, target = arguments

    def write() -> None:
        Path(target).write_bytes(
            _serialised(Path(folder), getattr(torch, dtype), None if layers == "all" else int(layers))
        )

    return subprocesses.exit_code(write)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
