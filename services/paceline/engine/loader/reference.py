"""Reference logits from transformers for a short text, which an engine is compared with at a model's first load.

Importing transformers takes longer than loading a model. For models that do not otherwise need it, the reference is
computed once in a subprocess and cached:

    python -m paceline.engine.loader.reference FOLDER DTYPE LAYERS|all TARGET.safetensors
"""

from __future__ import annotations

import contextlib
import math
import sys
import tempfile
from dataclasses import asdict, dataclass
from importlib.metadata import version
from pathlib import Path
from typing import Any

import torch
import xxhash
from safetensors.torch import load, save
from tokenizers import Tokenizer
from torch import Tensor

from paceline.engine.loader import reference_files, resolver
from paceline.engine.loader.hugging_face import load_model
from paceline.engine.loader.identity import fingerprint
from paceline.engine.loader.weights import as_invalid_request
from paceline.text.codec import TOKENIZER_FILE
from paceline.types.errors import InvalidRequest

_TEXT = (
    "A river carries sand from the mountains to the sea. Where the water slows down, the sand settles and forms a "
    "delta. Farmers have lived on deltas for thousands of years, because the soil there is rich and the land is flat. "
    "In Python, the sum of 12 and 30 is printed with print(12 + 30)."
)
_MAX_TOKENS = 64
_MIN_COLUMNS = 4096  # evenly spaced vocabulary entries that are compared; fewer than twice as many are kept
_TOP_TOKENS = 256  # the divergence treats all less likely tokens as one
_CHECKSUM_BYTES = 8
# Bounds on the RMS error relative to the logits' standard deviation. Rounding causes about 1e-5 in float32 and a few
# hundredths in bfloat16. One wrong tensor causes about 1.
_TOLERANCE_FLOAT32 = 0.01
_TOLERANCE_HALF = 0.15


@dataclass(frozen=True, slots=True)
class Quality:
    """How far quantisation moves the next-token distributions of the text."""

    kl_divergence: float  # the mean, in nats
    top_token_agreement: float
    positions: int

    def __str__(self) -> str:
        agreement = f"same top token at {self.top_token_agreement:.0%} of {self.positions} positions"
        return f"mean KL divergence {self.kl_divergence:.2g}, {agreement}"


@dataclass(frozen=True, slots=True)
class Reference:
    tokens: Tensor  # int64 [N]
    logits: Tensor  # [N, some columns]
    top_tokens: Tensor  # int64 [N, K], the likeliest first
    top_probabilities: Tensor  # float64 [N, K]

    def first(self, count: int | None) -> Reference:
        """Keep at most ``count`` positions."""
        return Reference(*(tensor[:count] for tensor in asdict(self).values()))

    def check(self, logits: Tensor) -> None:
        """Raise InvalidRequest unless ``logits`` [N, V] for the tokens are the same up to rounding."""
        error = float((_subsample(logits) - self.logits).square().mean().sqrt() / self.logits.std())
        if not error <= (_TOLERANCE_FLOAT32 if logits.dtype == torch.float32 else _TOLERANCE_HALF):  # or is NaN
            raise InvalidRequest(
                "model",
                expected="the logits transformers computes",
                got=f"a relative error of {error:.2g}",
                hint="PACELINE_KERNELS=torch disables the CPU kernels; please report this",
            )

    def quality(self, logits: Tensor) -> Quality:
        """Compare the logits [N, V] of a quantised model. Raises InvalidRequest if they are not finite."""
        logits = logits.cpu()
        if not bool(logits.isfinite().all()):
            raise InvalidRequest("weights", expected="finite logits after quantisation", got="NaN or infinity")
        expected, actual = (
            torch.cat([top, (1 - top.sum(1, keepdim=True))], 1).clamp_(min=1e-12)
            for top in (self.top_probabilities, _probabilities(logits, self.top_tokens))
        )
        divergence = float((expected * (expected / actual).log()).sum(1).mean())
        agreement = logits.gather(1, self.top_tokens[:, :1]) == logits.amax(1, keepdim=True)
        return Quality(max(0.0, divergence), float(agreement.float().mean()), len(logits))


def prompt(config: Any, folder: Path | None = None) -> Tensor:
    """Tokenize the text. Without a usable tokenizer in ``folder``, return arbitrary tokens."""
    tokens = [7 + 31 * position for position in range(_MAX_TOKENS)]
    if folder is not None:
        with contextlib.suppress(Exception):  # a missing or corrupt tokenizer is reported later, by name
            tokens = Tokenizer.from_file(str(folder / TOKENIZER_FILE)).encode(_TEXT).ids or tokens
    length = min(_MAX_TOKENS, getattr(config, "max_position_embeddings", None) or _MAX_TOKENS)
    ids: Tensor = torch.tensor(tokens[:length]) % config.vocab_size
    return ids


@torch.inference_mode()
def compute(model: Any, folder: Path | None = None) -> Reference:
    """Run ``prompt`` through an unmodified model. Raises InvalidRequest if the logits are constant or not finite."""
    tokens = prompt(model.config.get_text_config(), folder)
    logits = model(input_ids=tokens[None], use_cache=False).logits[0]
    std = float(_subsample(logits).std())
    if not 0 < std < math.inf:  # also true for NaN
        expected = "weights that give finite, varying logits"
        raise InvalidRequest("model", expected=expected, got=f"a standard deviation of {std}")
    top_tokens = logits.topk(min(_TOP_TOKENS, logits.shape[1])).indices
    return Reference(tokens, _subsample(logits), top_tokens, _probabilities(logits, top_tokens))


def cached(folder: Path, *, dtype: torch.dtype, layers: int | None) -> Reference:
    """Return ``compute`` for a folder's model, computing it if it is not cached.

    Raises what ``load_model`` raises, and Unavailable if the subprocess fails.
    """
    dtype_name = str(dtype).removeprefix("torch.")
    path = reference_files.path(fingerprint(folder, layers), f"{dtype_name}-{version('transformers')}")
    with contextlib.suppress(OSError):
        content = path.read_bytes()
        if xxhash.xxh3_64_digest(content[_CHECKSUM_BYTES:]) == content[:_CHECKSUM_BYTES]:
            return Reference(**load(content[_CHECKSUM_BYTES:]))
    if "transformers.modeling_utils" in sys.modules:
        content = _serialised(folder, dtype, layers)
    else:
        with tempfile.TemporaryDirectory() as directory:
            target = Path(directory) / path.name
            arguments = [str(folder), dtype_name, "all" if layers is None else str(layers), str(target)]
            resolver.run_reader("loader.reference", folder, arguments)
            content = target.read_bytes()
    resolver.write_cache_file(path, xxhash.xxh3_64_digest(content) + content)
    return Reference(**load(content))


def _subsample(logits: Tensor) -> Tensor:
    return logits[:, :: max(1, logits.shape[1] // _MIN_COLUMNS)].float().cpu().contiguous()


def _probabilities(logits: Tensor, tokens: Tensor) -> Tensor:
    return torch.stack([row.double().softmax(0)[ids] for row, ids in zip(logits, tokens, strict=True)])


def _serialised(folder: Path, dtype: torch.dtype, layers: int | None) -> bytes:
    with as_invalid_request(folder):
        return save(asdict(compute(load_model(folder, dtype=dtype, layers=layers, lazy=True), folder)))


def main(arguments: list[str]) -> int:
    folder, dtype, layers, target = arguments

    def write() -> None:
        Path(target).write_bytes(
            _serialised(Path(folder), getattr(torch, dtype), None if layers == "all" else int(layers))
        )

    return resolver.exit_code(write)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
