"""Drafter checkpoints with random weights for the truncated demo model."""

import dataclasses
from pathlib import Path
from typing import Any

import torch
from paceline.drafters.hidden import checkpoint
from paceline.drafters.hidden.eagle.network import EagleDrafter
from paceline.drafters.hidden.network import HiddenDrafter
from paceline.drafters.hidden.target_weights import TargetWeights
from paceline.drafters.hidden.vocabulary import DraftVocabulary
from paceline.engine.loader import identity, resolver

from tests.unit.drafters import eagle_kit, hidden_kit

DEMO = "demo@layers=2"


def demo_drafter(folder: Path, *, layers: tuple[int, ...] = (-1, 1), name: str = DEMO) -> Path:
    """Write a DSpark checkpoint whose draft vocabulary is every sixth token."""
    weights, vocabulary, shape = _target_setup(name, layers)
    config = dataclasses.replace(hidden_kit.CONFIG, **shape)
    network = HiddenDrafter(config, vocabulary, weights.embedding().float(), weights.head().float())
    checkpoint.save(folder, network)
    return folder


def demo_eagle(folder: Path, *, layers: tuple[int, ...] = (-1, 0, 1), name: str = DEMO) -> Path:
    """Write an EAGLE-3 checkpoint like ``demo_drafter``."""
    weights, vocabulary, shape = _target_setup(name, layers)
    config = dataclasses.replace(eagle_kit.CONFIG, fc_norm=True, **shape)
    checkpoint.save(folder, EagleDrafter(config, vocabulary, weights.embedding().float()))
    return folder


def _target_setup(name: str, layers: tuple[int, ...]) -> tuple[TargetWeights, DraftVocabulary, dict[str, Any]]:
    """Return the target's weights, a draft vocabulary and matching config fields. Also seeds torch."""
    target = resolver.resolve(name)
    weights = TargetWeights(target.folder)
    vocab, hidden = weights.embedding().shape
    shape = {
        "hidden_size": hidden,
        "vocab_size": vocab,
        "draft_vocab_size": vocab // 6,
        "target_layer_ids": layers,
        "target_model": name,
        "target_fingerprint": identity.fingerprint(target.folder, target.layers),
    }
    torch.manual_seed(5)
    return weights, DraftVocabulary(torch.arange(0, 6 * (vocab // 6), 6), vocab), shape
