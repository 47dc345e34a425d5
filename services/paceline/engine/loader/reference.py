"""Reference logits from transformers for a few tokens, which every engine is compared with when it loads.

Importing transformers takes longer than loading a model. For models that do not otherwise need it, the reference is
computed once in a subprocess and cached:

    python -m paceline.engine.loader.reference FOLDER DTYPE LAYERS|all TARGET.npy
"""

from __future__ import annotations

import contextlib
import io
import math
import sys
import tempfile
from importlib.metadata import version
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from paceline.engine.loader import resolver
from paceline.engine.loader.hugging_face import load_model
from paceline.engine.loader.identity import fingerprint
from paceline.engine.loader.weights import as_invalid_request
from paceline.types.errors import InvalidRequest

_NUM_TOKENS = 12
_MIN_COLUMNS = 4096  # evenly spaced vocabulary entries that are compared; fewer than twice as many are kept
# Bounds on the RMS error relative to the logits' standard deviation. Rounding causes about 1e-5 in float32, a few
# hundredths in bfloat16 and up to a third with quantised weights. One wrong tensor causes about 1.
_TOLERANCE_FLOAT32 = 0.01
_TOLERANCE_HALF = 0.15
_TOLERANCE_QUANTISED = 0.6


def prompt(vocab_size: int) -> tuple[int, ...]:
    return tuple((7 + 31 * position) % vocab_size for position in range(_NUM_TOKENS))


@torch.inference_mode()
def compute_logits(model: Any) -> Tensor:
    """Run ``prompt`` through an unmodified model. Raises InvalidRequest if the logits are constant or not finite."""
    tokens = prompt(model.config.get_text_config().vocab_size)
    logits = _subsample(model(input_ids=torch.tensor([tokens]), use_cache=False).logits[0])
    std = float(logits.std())
    if not 0 < std < math.inf:  # also true for NaN
        expected = "weights that give finite, varying logits"
        raise InvalidRequest("model", expected=expected, got=f"a standard deviation of {std}")
    return logits


def cached_logits(folder: Path, *, dtype: torch.dtype, layers: int | None) -> Tensor:
    """Return ``compute_logits`` for a folder's model, computing it if it is not cached.

    Raises what ``load_model`` raises, and Unavailable if the subprocess fails.
    """
    dtype_name = str(dtype).removeprefix("torch.")
    name = f"{fingerprint(folder, layers)[:32]}-{dtype_name}-{version('transformers')}.npy"
    path = resolver.cache_root() / "references" / name
    with contextlib.suppress(OSError, ValueError, EOFError):  # missing or damaged
        return torch.from_numpy(np.load(path))
    if "transformers.modeling_utils" in sys.modules:
        logits = _load_and_compute(folder, dtype, layers)
    else:
        with tempfile.TemporaryDirectory() as directory:
            target = Path(directory) / name
            arguments = [str(folder), dtype_name, "all" if layers is None else str(layers), str(target)]
            resolver.run_reader("loader.reference", folder, arguments)
            logits = torch.from_numpy(np.load(target))
    file = io.BytesIO()
    np.save(file, logits.numpy())
    resolver.write_cache_file(path, file.getvalue())
    return logits


def check_logits(logits: Tensor, expected: Tensor, *, quantised: bool) -> None:
    """Raise InvalidRequest unless an engine's logits for ``prompt`` match the reference up to rounding."""
    error = float((_subsample(logits) - expected).square().mean().sqrt() / expected.std())
    tolerance = _TOLERANCE_FLOAT32 if logits.dtype == torch.float32 else _TOLERANCE_HALF
    if not error <= (_TOLERANCE_QUANTISED if quantised else tolerance):  # also true for NaN
        raise InvalidRequest(
            "model",
            expected="the logits transformers computes",
            got=f"a relative error of {error:.2g}",
            hint="PACELINE_KERNELS=torch disables the CPU kernels; please report this",
        )


def _subsample(logits: Tensor) -> Tensor:
    return logits[:, :: max(1, logits.shape[1] // _MIN_COLUMNS)].float().cpu()


def _load_and_compute(folder: Path, dtype: torch.dtype, layers: int | None) -> Tensor:
    with as_invalid_request(folder):
        return compute_logits(load_model(folder, dtype=dtype, layers=layers))


def main(arguments: list[str]) -> int:
    folder, dtype, layers, target = arguments

    def write() -> None:
        logits = _load_and_compute(Path(folder), getattr(torch, dtype), None if layers == "all" else int(layers))
        np.save(target, logits.numpy())

    return resolver.exit_code(write)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
