"""A draft model with a trainable low-rank update (LoRA) of its decoder's matrices."""

import hashlib
import os
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from paceline.common.files.atomic import write_atomically
from paceline.common.types.errors import Unsupported
from paceline.engine.loader import names, resolver
from paceline.engine.loader.checkpoint import families
from paceline.engine.loader.checkpoint.adapter import DOWN, UP, AdapterConfig, read_adapter
from paceline.engine.loader.checkpoint.hugging_face import load_model
from paceline.engine.loader.checkpoint.model_files import CONFIG, SAFETENSORS, read_json
from paceline.engine.loader.checkpoint.weights import Weights, require_exact_weights
from paceline.engine.loader.identity import fingerprint
from paceline.engine.loader.merge import read_update
from paceline.engine.loader.tokenizer import tokenizer_files
from paceline.training.adaptation.examples import MAX_ANSWER_TOKENS, MAX_PROMPT_TOKENS
from paceline.training.precision import compute_dtype

RANK = 24
_MAX_STORED_TOKENS = 768
_CPU = torch.device("cpu")


class _LowRankLinear(nn.Module):
    def __init__(self, frozen: nn.Linear) -> None:
        super().__init__()
        self.frozen = frozen
        self.down = nn.Parameter(torch.empty(RANK, frozen.in_features))
        self.up = nn.Parameter(torch.empty(frozen.out_features, RANK))

    def forward(self, inputs: Tensor) -> Tensor:
        rows = inputs.flatten(0, -2)
        outputs: Tensor = self.frozen(rows)
        outputs.addmm_(rows @ self.down.T.to(rows.dtype), self.up.T.to(rows.dtype))
        return outputs.view(*inputs.shape[:-1], -1)


def _bounded_forward(forward: Callable[..., Any], states: Tensor, *args: Any, **kwargs: Any) -> Any:
    """Run a decoder layer. The activations of a long text are recomputed for the backward pass, not stored."""
    if states.shape[1] > _MAX_STORED_TOKENS:
        return checkpoint(forward, states, *args, use_reentrant=False, **kwargs)
    return forward(states, *args, **kwargs)


class AdaptedModel:
    """Loads the draft model ``name``. If that is an adapter, its update is the starting point.

    Raises what ``resolver.resolve`` does, and Unsupported for a model whose layers cannot be adapted.

    Attributes:
        factors: the trainable tensors, by their names in an adapter.
        temperature: is applied by ``save`` and by the evaluation, but not by ``logits``.
        num_earlier_tokens: the length of the loaded adapter's training text.
    """

    def __init__(self, name: str, device: torch.device = _CPU) -> None:
        draft = resolver.resolve(name)
        self.base = draft.base or draft
        self.device = device
        self.tokenizer_files = tokenizer_files(self.base.folder)
        self.temperature = 1.0
        self.num_earlier_tokens = 0
        self._base_name = read_adapter(draft.adapter).base if draft.adapter else _absolute(name)
        self._model = load_model(self.base.folder, dtype=compute_dtype(device), layers=self.base.layers)
        self._model.requires_grad_(requires_grad=False)
        model_type = read_json(self.base.folder / CONFIG).get("model_type")
        self._stored_names = families.tensor_names(model_type, Weights(self.base.folder).shapes)
        layers = self._add_low_rank_layers()
        if not layers or "model.norm.weight" not in self._stored_names:
            hint = "only models with Llama's layout of linear layers and a final norm can be adapted"
            raise Unsupported("draft_model", got=name, hint=hint)
        self._model.to(device)
        for layer in self._model.model.layers:
            layer.forward = partial(_bounded_forward, layer.forward)
        self.factors: dict[str, nn.Parameter] = {}
        for stored, layer in layers.items():
            self.factors[stored + DOWN] = layer.down
            self.factors[stored + UP] = layer.up
        self.load(draft.adapter)

    @property
    def context_length(self) -> int:
        return int(getattr(self._model.config, "max_position_embeddings", MAX_PROMPT_TOKENS + MAX_ANSWER_TOKENS))

    @torch.no_grad()
    def load(self, adapter: Path | None) -> None:
        """Replace the update by an adapter's, or by none. Raises InvalidRequest if it is damaged or does not fit."""
        if adapter is None:
            generator = torch.Generator().manual_seed(0)
            for name, factor in self.factors.items():
                if name.endswith(DOWN):
                    factor.copy_(torch.randn(factor.shape, generator=generator) / factor.shape[1] ** 0.5)
                else:
                    factor.zero_()
            self.temperature = 1.0
            self.num_earlier_tokens = 0
            return
        update = read_update(self.base.folder, adapter)
        shapes = [(name, update[name].shape, factor.shape) for name, factor in self.factors.items() if name in update]
        mismatched = [(name, found, wanted) for name, found, wanted in shapes if found != wanted]
        require_exact_weights(missing=self.factors.keys() - update.keys(), mismatched=mismatched, unexpected=())
        for name, factor in self.factors.items():
            factor.copy_(update[name])
        config = read_adapter(adapter)
        self.temperature = config.temperature
        self.num_earlier_tokens = config.num_tokens

    def logits(self, prompt: Sequence[int], answer: Sequence[int]) -> Tensor:
        """Return float32 [answer, vocabulary]: the prediction of each token of the answer."""
        tokens = torch.tensor([[*prompt, *answer[:-1]]], device=self.device)
        logits: Tensor = self._model(tokens, use_cache=False, logits_to_keep=len(answer)).logits
        return logits.squeeze(0).float()

    def save(self, folder: Path, *, num_tokens: int = 0, **provenance: Any) -> AdapterConfig:
        """Write an adapter that has seen ``num_tokens`` more. ``provenance`` has further fields of its config."""
        tensors = {name: factor.detach().to("cpu", torch.bfloat16) for name, factor in self.factors.items()}
        content = save(tensors | self._tempered_norm())
        config = AdapterConfig(
            base=self._base_name,
            base_fingerprint=fingerprint(self.base.folder),
            weights_sha256=hashlib.sha256(content).hexdigest(),
            temperature=self.temperature,
            num_tokens=self.num_earlier_tokens + num_tokens,
            **provenance,
        )
        folder.mkdir(parents=True, exist_ok=True)
        write_atomically(folder / SAFETENSORS, content)
        write_atomically(folder / CONFIG, config.model_dump_json(indent=2).encode() + b"\n")
        return config

    def _add_low_rank_layers(self) -> dict[str, _LowRankLinear]:
        """Return the new layers by the checkpoint's name for their matrix. The output head and experts stay frozen."""
        layers = {}
        for path, module in list(self._model.named_modules()):
            stored = self._stored_names.get(f"{path}.weight")
            if stored and type(module) is nn.Linear and ".layers." in path and ".experts." not in path:
                layers[stored] = _LowRankLinear(module)
                self._model.set_submodule(path, layers[stored])
        return layers

    def _tempered_norm(self) -> dict[str, Tensor]:
        """Scaling the final norm scales the logits, so no engine needs to know of the temperature."""
        norm = self._model.model.norm
        values = dict(norm.named_parameters())
        # Gemma's norm multiplies by 1 + weight, which shows in a nonzero output for a weight of zero.
        zeros = {name: torch.zeros_like(value) for name, value in values.items()}
        offset = float(torch.func.functional_call(norm, zeros, torch.ones_like(norm.weight)).any())
        return {
            self._stored_names[f"model.norm.{name}"]: (value.float().cpu() + offset) / self.temperature - offset
            for name, value in values.items()
        }


def _absolute(name: str) -> str:
    """Return a name that means the same model in every working directory."""
    parsed = names.parse(name)
    path = os.path.expanduser(parsed.base)
    return os.path.abspath(path) + parsed.suffix if parsed.base != names.DEMO and os.path.exists(path) else name
