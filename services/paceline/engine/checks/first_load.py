"""Compares a new engine with transformers, at a model's first load."""

from typing import Any

from torch import Tensor

from paceline.engine import probe
from paceline.engine.checks import reference
from paceline.engine.checks.quality import Distributions, Quality, sample_text
from paceline.engine.layers.linear import has_block_weights
from paceline.engine.loader.checkpoint.weights import as_invalid_request
from paceline.engine.loader.names import GENERAL_ADAPTER
from paceline.engine.loader.resolver import LocalModel
from paceline.engine.models import llama
from paceline.engine.models.layer_sample import only_layers
from paceline.engine.prepare import TorchOptions
from paceline.engine.torch_engine import TorchEngine


class LoadChecks:
    """Create it before an engine modifies ``model``, which was loaded from ``local``.

    Raises InvalidRequest if our own definition of the model differs from transformers'.
    """

    def __init__(self, model: Any, options: TorchOptions, local: LocalModel) -> None:
        self._model = model
        self._has_block_weights = has_block_weights(model)
        self._expected: reference.Reference | Distributions
        with as_invalid_request(local.folder):
            if not options.weights:
                self._expected = _reference(model, local).first(options.context_length)
                return
            # The bundled draft has the same weights everywhere, so a test compares it instead of every installation.
            if isinstance(model, llama.Llama) and local.adapter != GENERAL_ADAPTER:
                _reference(model, local)
            tokens = reference.prompt(model.config.get_text_config(), sample_text(local.folder))
            self._expected = Distributions(model, tokens[: options.context_length])

    def run(self, engine: TorchEngine) -> Quality | None:
        """Return the loss if the engine quantised the weights. Otherwise raise InvalidRequest if it differs."""
        expected = self._expected
        if isinstance(expected, Distributions):
            return expected.quality(_logits(engine, expected.tokens))
        with only_layers(self._model, expected.layers.tolist()):
            logits = _logits(engine, expected.tokens)
        expected.check(logits, int8_activations=self._has_block_weights, has_experts=engine.prepared.has_experts)
        probe.require_usable(_logits(engine, expected.tokens[:2]))  # invalid weights in any other layer show here
        return None


def _reference(model: Any, local: LocalModel) -> reference.Reference:
    """Return transformers' results, and compare our own definition with them if ``model`` is one."""
    if not isinstance(model, llama.Llama):
        return reference.compute(model)
    expected = reference.cached(local.folder, dtype=model.dtype, layers=local.layers)
    expected.check_wiring(model)
    return expected


def _logits(engine: TorchEngine, tokens: Tensor) -> Tensor:
    scratch = engine.scratch(len(tokens))
    return engine.forward(scratch.prefill_plan(tuple(tokens.tolist())), scratch)
