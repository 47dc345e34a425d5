"""Compares a new engine with transformers, at a model's first load."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from torch import Tensor

from paceline.engine import probe
from paceline.engine.checks import reference
from paceline.engine.checks.quality import Distributions, Quality
from paceline.engine.layers.linear import has_block_weights
from paceline.engine.loader.weights import as_invalid_request
from paceline.engine.models import llama
from paceline.engine.models.layer_sample import only_layers
from paceline.engine.prepare import TorchOptions
from paceline.engine.torch_engine import TorchEngine


class LoadChecks:
    """Create it before an engine modifies ``model``, which has the first ``layers`` layers of the one in ``folder``.

    Raises InvalidRequest if our own definition of the model differs from transformers'.
    """

    def __init__(self, model: Any, options: TorchOptions, folder: Path, layers: int | None = None) -> None:
        self._model = model
        self._has_block_weights = has_block_weights(model)
        with as_invalid_request(folder):
            if isinstance(model, llama.Llama):
                expected = reference.cached(folder, dtype=model.dtype, layers=layers)
                expected.check_wiring(model)
            else:
                expected = reference.compute(model, folder)
            self._expected = expected.first(options.context_length)
            self._unquantised = Distributions(model, self._expected.tokens) if options.weights else None

    def run(self, engine: TorchEngine) -> Quality | None:
        """Return the loss if the engine quantised the weights. Otherwise raise InvalidRequest if it differs."""
        tokens = self._expected.tokens
        if self._unquantised is not None:
            return self._unquantised.quality(_logits(engine, tokens))
        with only_layers(self._model, self._expected.layers.tolist()):
            self._expected.check(_logits(engine, tokens), int8_activations=self._has_block_weights)
        probe.require_usable(_logits(engine, tokens[:2]))  # the only check of the other layers' values
        return None


def _logits(engine: TorchEngine, tokens: Tensor) -> Tensor:
    scratch = engine.scratch(len(tokens))
    return engine.forward(scratch.prefill_plan(tuple(tokens.tolist())), scratch)
