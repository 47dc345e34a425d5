"""The EAGLE-3 part of ``bench interchange``: compares each drafting step with ``speculators``' training pass."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import torch
from paceline.drafters.hidden import convert
from paceline.drafters.hidden.backend import BlockRequest, ContextFeatures
from paceline.drafters.hidden.base_config import RopeScaling
from paceline.drafters.hidden.eagle.backend import EagleBackend
from paceline.drafters.hidden.eagle.config import EagleConfig
from paceline.drafters.hidden.eagle.network import EagleDrafter
from paceline.drafters.hidden.target_weights import TargetWeights
from paceline.engine.loader import resolver
from torch import Tensor

from tests.acceptance.interchange_reference import load_reference, outputs_match
from tests.unit.drafters.eagle_kit import CONFIG, small_eagle
from tests.unit.drafters.hidden_kit import VOCAB

SEQ_LEN = 60
VARIANTS = {
    "eagle3": CONFIG,
    "eagle3, full vocabulary": replace(CONFIG, draft_vocab_size=VOCAB),
    "eagle3, norms before residual and projection": replace(CONFIG, norm_before_residual=True, norm_before_fc=True),
    "eagle3, Llama 3 rotary embedding": replace(CONFIG, rope_scaling=RopeScaling(8.0, 1.0, 4.0, 32)),
    "eagle3, Qwen3 layer with all norms": replace(
        CONFIG, model_type="qwen3", norm_before_residual=True, fc_norm=True, norm_output=True
    ),
}


def random_drafters(target: resolver.LocalModel) -> Iterator[tuple[str, EagleDrafter]]:
    embedding = TargetWeights(target.folder).embedding().float()
    for name, config in VARIANTS.items():
        yield name, small_eagle(config, embedding=embedding)


@torch.no_grad()
def compare(name: str, drafter: EagleDrafter, target: resolver.LocalModel, folder: Path) -> bool:
    """Compare the logits of all K draft steps after every prefix of a random sequence, with teacher forcing."""
    convert.export(drafter, folder, form=convert.SPECULATORS, verifier=str(target.folder), dtype=torch.float32)
    config = drafter.config
    generator = torch.Generator().manual_seed(0)
    states = torch.randn(SEQ_LEN, config.hidden_size * len(config.target_layer_ids), generator=generator)
    tokens = torch.randint(config.vocab_size, (SEQ_LEN + 1,), generator=generator)
    num_prefixes = SEQ_LEN - config.draft_tokens  # those that K tokens follow
    reference = _reference_logits(config, folder, states, tokens)[:, :num_prefixes]
    return outputs_match(f"{name}: logits by step", _our_logits(drafter, states, tokens, num_prefixes), reference)


def _our_logits(drafter: EagleDrafter, states: Tensor, tokens: Tensor, num_prefixes: int) -> Tensor:
    """Return [K, num_prefixes, draft vocabulary] from the serving path, with one session per prefix in one batch."""
    backend = EagleBackend(drafter, 2 * SEQ_LEN * SEQ_LEN)
    features = drafter.project(states)
    token_ids = tokens.tolist()
    indices = range(num_prefixes)
    assert all(backend.reserve(str(index), SEQ_LEN) for index in indices)
    backend.append([ContextFeatures(str(index), 0, features[: index + 1], token_ids) for index in indices])
    batch = backend.begin([BlockRequest(str(index), token_ids[index + 1], index + 1, token_ids) for index in indices])
    return torch.stack(
        [batch.logits(step, tokens[1 + step : 1 + step + num_prefixes], indices) for step in range(batch.steps)]
    )


def _reference_logits(config: EagleConfig, folder: Path, states: Tensor, tokens: Tensor) -> Tensor:
    """Return [K, SEQ_LEN, draft vocabulary] from the training-time test, which feeds the sequence as the drafts."""
    model = load_reference(folder)
    logits: list[Tensor] = []
    model.lm_head.register_forward_hook(lambda module, inputs, output: logits.append(output[0]))
    model(states[None], tokens[None, 1:], torch.zeros(1, SEQ_LEN, dtype=torch.long), ttt_steps=config.draft_tokens)
    return torch.stack(logits)
