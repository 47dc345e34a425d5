"""The MTP head: one attention layer of the target's own kind, with the target's embedding and LM head.

Row i takes the target's last hidden state at position i and token i + 1, and predicts token i + 2. Its output then
stands in for the target's at the next position. The layer runs on an engine, as a model whose embedding mixes both.
"""

import copy
from collections.abc import Sequence
from itertools import islice
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from paceline.drafters.hidden.backend import Span
from paceline.drafters.hidden.mtp.config import PROJECTION_TENSOR, MtpConfig
from paceline.engine.backends.interface import PredictionInput
from paceline.engine.interface import DraftSequence, HiddenStatesSpec, Slice, StepPlan
from paceline.engine.layers.linear import DraftLogits, select_outputs
from paceline.engine.layers.matrix import Matrix
from paceline.engine.loader.checkpoint.hugging_face import load_prediction_layer
from paceline.engine.loader.checkpoint.model_types import PREDICTION_HEAD
from paceline.engine.loader.checkpoint.weights import Weights, require_exact_weights
from paceline.engine.prepare import TorchOptions
from paceline.engine.probe import GREEDY
from paceline.engine.sampling.sampler import Row
from paceline.engine.torch_engine import TorchEngine

_CHECKED_TOKENS = 1024  # the engine needs logits only to check itself at start-up
_MAX_FUSED_ROWS = 64  # with more, the general step's overhead does not matter
_LAST_STATES = HiddenStatesSpec((0,), last=True)
_NORMS = ("pre_fc_norm_embedding", "pre_fc_norm_hidden")


class _MixedEmbedding(nn.Module):
    """Takes the place of the embedding. ``hidden`` must be set before a step; the engine's own checks use zeros."""

    def __init__(self, embedding: nn.Module, norms: Sequence[nn.Module], projection: nn.Linear) -> None:
        super().__init__()
        self.embedding = embedding
        self.norms = nn.ModuleList(norms)
        self.projection = projection
        self.hidden: Tensor | None = None

    @property
    def weight(self) -> Any:
        return self.embedding.weight

    def forward(self, tokens: Tensor) -> Tensor:
        embedded = self.embedding(tokens)
        given = embedded[0, :0] if self.hidden is None else self.hidden
        hidden = functional.pad(given, (0, 0, 0, tokens.shape[1] - len(given)))[None]
        out: Tensor = self.projection(torch.cat((self.norms[0](embedded), self.norms[1](hidden)), -1))
        return out


class MtpNetwork:
    """Loads the head of a model folder. Raises InvalidRequest if its tensors do not match the configuration."""

    def __init__(self, folder: Path, config: MtpConfig, dtype: torch.dtype, options: TorchOptions) -> None:
        self.config = config
        self.dtype = dtype
        self.target_ids = torch.arange(config.vocab_size, device=options.device)
        lazy = torch.device(options.device).type == "cpu"
        model = load_prediction_layer(folder, dtype=dtype, lazy=lazy)
        self._input = model.model.embed_tokens = _mixed_embedding(model, Weights(folder), dtype, lazy=lazy)
        head = model.lm_head
        model.lm_head = select_outputs(head, torch.arange(min(config.vocab_size, _CHECKED_TOKENS)))
        self.engine = TorchEngine(model, model_id="mtp", fingerprint="", options=options)
        weight = Matrix((head.to(options.device).weight,))
        self._head = self.engine.prepared.linears.make_head(weight, None).draft_head(weight)
        parts = PredictionInput(self._input.weight, list(self._input.norms), self._input.projection)
        self._fused_step = self.engine.prediction_step(parts, _MAX_FUSED_ROWS)

    def forward(self, spans: Sequence[Span], tokens: Sequence[int], hidden: Tensor) -> Tensor:
        """Compute and cache the rows of the spans. Return the last output of each, the next step's ``hidden``."""
        remaining = iter(tokens)
        sequences = [
            DraftSequence(session_id, GREEDY, 1, 0, start, list(islice(remaining, end - start)))
            for session_id, start, end in spans
        ]
        if self._fused_step is not None and len(tokens) <= _MAX_FUSED_ROWS:
            return self._fused_step(sequences, hidden)
        slices = (Slice(one.session_id, one.start, tuple(one.pending), 0, GREEDY, 1, hidden=True) for one in sequences)
        self._input.hidden = hidden
        outputs = self.engine.step(StepPlan(0, tuple(slices), _LAST_STATES)).hidden
        return torch.stack([output.last[-1] for output in outputs if output is not None and output.last is not None])

    def logits(self, hidden: Tensor, rows: Sequence[Row]) -> DraftLogits:
        """Implements ``DraftHead``."""
        count = hidden.shape[0]
        if not (padding := -count % self.engine.info.row_tile):
            return self._head(hidden, rows)
        logits, confidences = self._head(functional.pad(hidden, (0, 0, 0, padding)), rows)
        return DraftLogits(logits[:count], confidences[:count])


def _mixed_embedding(model: Any, weights: Weights, dtype: torch.dtype, *, lazy: bool) -> _MixedEmbedding:
    width = model.config.hidden_size
    norm_names = [f"{PREDICTION_HEAD}{name}.weight" for name in _NORMS]
    shapes = {PROJECTION_TENSOR: (width, 2 * width), **dict.fromkeys(norm_names, (width,))}
    found = {name: weights.shapes[name] for name in shapes if name in weights}
    require_exact_weights(
        missing=shapes.keys() - found.keys(),
        mismatched=[(name, shape, shapes[name]) for name, shape in found.items() if shape != shapes[name]],
        unexpected=(),
    )
    projection = nn.Linear(2 * width, width, bias=False, device="meta")
    weights.install(projection, PROJECTION_TENSOR, dtype, lazy=lazy)
    norms = [copy.deepcopy(model.model.norm) for _ in norm_names]
    for norm, name in zip(norms, norm_names, strict=True):
        norm.weight = nn.Parameter(weights.tensor(name).to(dtype, copy=True), requires_grad=False)
    return _MixedEmbedding(model.model.embed_tokens, norms, projection)
