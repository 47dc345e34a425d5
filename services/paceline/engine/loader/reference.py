"""What transformers computes of a few tokens, which an engine is held against whenever it is loaded.

Models that are loaded without transformers have its logits made once, in a process of its own, since to import it takes
longer than to load a model; they are kept in Paceline's cache.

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
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor

from paceline.engine import numerics
from paceline.engine.interface import Slice, StepPlan
from paceline.engine.loader import models
from paceline.engine.loader.probe import GREEDY
from paceline.engine.loader.weights import refusing
from paceline.types.errors import InvalidRequest

if TYPE_CHECKING:
    from paceline.engine.torch_engine import TorchEngine

ROWS = 12  # tokens of one sequence
_COLUMNS = 4096  # of the vocabulary, at most twice as many; evenly spread
# Root mean square of what may differ, as a part of the logits' own spread. Rounding makes a hundred-thousandth of it in
# float32, a few hundredths in bfloat16, up to a third in quantised weights; a wrong tensor makes about one.
_ALLOWED_FLOAT32, _ALLOWED, _ALLOWED_QUANTISED = 0.01, 0.15, 0.6


@torch.inference_mode()
def logits_of(model: Any) -> Tensor:
    """float32 [ROWS, columns] of a transformers model on the CPU, computed in its own way.

    Raises InvalidRequest if they are all the same, or no numbers.
    """
    vocab_size = model.config.get_text_config().vocab_size
    logits = _columns(model(input_ids=torch.tensor([_tokens(vocab_size)]), use_cache=False).logits[0])
    spread = float(logits.std())
    if not 0 < spread < math.inf:  # NaN neither
        raise InvalidRequest("model", expected="weights that tell tokens apart", got=f"logits that differ by {spread}")
    return logits


def kept(folder: Path, *, dtype: torch.dtype, layers: int | None) -> Tensor:
    """``logits_of`` a folder's model, cut to its first ``layers`` layers if given; made if they are not yet kept.

    Raises what ``loading.load_model`` raises, and Unavailable if it cannot be run.
    """
    name = f"{numerics.fingerprint(folder, layers)[:32]}-{_name(dtype)}-{version('transformers')}.npy"
    path = models.cache_root() / "references" / name
    with contextlib.suppress(OSError, ValueError, EOFError):  # it isn't there, or was damaged
        return torch.from_numpy(np.load(path))
    if "transformers.modeling_utils" in sys.modules:
        logits = _made(folder, dtype, layers)
    else:
        cut = "all" if layers is None else str(layers)
        with tempfile.TemporaryDirectory() as passed:
            target = Path(passed) / name
            models.run_reader("reference", folder, [str(folder), _name(dtype), cut, str(target)])
            logits = torch.from_numpy(np.load(target))
    file = io.BytesIO()
    np.save(file, logits.numpy())
    models.keep(path, file.getvalue())
    return logits


def require_agreement(engine: TorchEngine, expected: Tensor, *, quantised: bool) -> None:
    """Raises InvalidRequest unless an engine computes these logits, but for rounding.

    Args: quantised: whether its weights are, and those behind ``expected`` are not.
    """
    tokens = _tokens(engine.info.vocab_size)
    scratch = engine.scratch(ROWS)
    scratch.session("reference", 0, ROWS)
    plan = StepPlan(0, (Slice("reference", 0, tokens, samples=ROWS, sampling=GREEDY, prompt_len=1),))
    logits = engine.forward(plan, scratch)
    differing = float((_columns(logits) - expected).square().mean().sqrt() / expected.std())
    exact = _ALLOWED_FLOAT32 if logits.dtype == torch.float32 else _ALLOWED
    allowed = _ALLOWED_QUANTISED if quantised else exact
    if not differing <= allowed:  # NaN neither
        raise InvalidRequest(
            "model", expected="the logits transformers computes", got=f"others, by {differing:.2g} of their spread",
            hint="PACELINE_KERNELS=torch leaves the kernels out; please report it",
        )  # fmt: skip


def _tokens(vocab_size: int) -> tuple[int, ...]:
    return tuple((7 + 31 * place) % vocab_size for place in range(ROWS))


def _columns(logits: Tensor) -> Tensor:
    return logits[:, :: max(1, logits.shape[1] // _COLUMNS)].float().cpu()


def _name(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")


def _made(folder: Path, dtype: torch.dtype, layers: int | None) -> Tensor:
    from paceline.engine.loader.loading import load_model  # noqa: PLC0415  # which makes use of this module

    with refusing(folder):
        return logits_of(load_model(folder, dtype=dtype, layers=layers))


def main(arguments: list[str]) -> int:
    """Entry point; returns the exit code."""
    folder, dtype, layers, target = arguments
    cut = None if layers == "all" else int(layers)
    return models.exit_code(lambda: np.save(target, _made(Path(folder), getattr(torch, dtype), cut).numpy()))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
