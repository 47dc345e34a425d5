"""Target caches and training runs for a tiny target model."""

from pathlib import Path

import numpy as np
import torch
from paceline.cache.targets import CacheSpec, Sample, TargetCacheWriter, seal
from paceline.training import setup
from paceline.training.distributed import ProcessGroup
from paceline.training.recipe import Recipe
from paceline.training.trainer import Trainer

from tests.unit.drafters.hidden_kit import HIDDEN, VOCAB, write_target

LAYER_IDS = (0, 2)


def write_cache(
    folder: Path, *, samples: int = 90, seed: int = 0, layer_ids: tuple[int, ...] = LAYER_IDS, fingerprint: str = ""
) -> Path:
    """Write sequences that count upwards modulo 20, with hidden states that identify the token."""
    rng = np.random.default_rng(seed)
    table = np.random.default_rng(7).normal(size=(VOCAB, len(LAYER_IDS) * HIDDEN + HIDDEN)).astype(np.float32)
    more = {"paceline_answers": {"model": "tiny", "fingerprint": fingerprint}} if fingerprint else {}
    with TargetCacheWriter(folder, CacheSpec(layer_ids, HIDDEN, "tiny", extra=more)) as writer:
        for key in range(samples):
            length = int(rng.integers(14, 30))
            tokens = (int(rng.integers(0, 20)) + np.arange(length)) % 20
            mask = np.ones(length, np.uint8)
            mask[: int(rng.integers(2, 6))] = 0
            states = to_bfloat16_raw(table[tokens])
            writer.write(
                Sample(
                    key=key,
                    input_ids=tokens.astype(np.int32),
                    attention_mask=np.ones(length, np.uint8),
                    loss_mask=mask,
                    hidden=states[:, : len(LAYER_IDS) * HIDDEN].copy(),
                    last_hidden=states[:, len(LAYER_IDS) * HIDDEN :].copy(),
                )
            )
    seal(folder)
    return folder


def to_bfloat16_raw(values: np.ndarray) -> np.ndarray:
    return torch.from_numpy(values).to(torch.bfloat16).view(torch.int16).numpy().view(np.uint16)


def recipe_for(tmp_path: Path, **changes: object) -> Recipe:
    """Write the tiny target if it is missing, and return the recipe of a short run on it."""
    if not (tmp_path / "target").exists():
        write_target(tmp_path / "target")
    fields: dict[str, object] = {
        "model": str(tmp_path / "target"),
        "block_size": 3,
        "draft_vocab": 24,
        "markov_rank": 8,
        "mask_token_id": 63,
        "steps": 12,
        "warmup_steps": 3,
        "anchors": 8,
        "learning_rate": 3e-3,
        "distillation": 0.0,
        "cross_entropy": 1.0,
    }
    return Recipe(**{**fields, **changes})


def run_context(
    tmp_path: Path, name: str = "run", *, caches: int = 1, group: ProcessGroup | None = None
) -> setup.RunContext:
    """Use the first ``caches`` caches, writing any that are missing."""
    folders = [tmp_path / f"cache{index}" for index in range(caches)]
    for index, folder in enumerate(folders):
        if not folder.exists():
            write_cache(folder, seed=index)
    return setup.RunContext(tmp_path / name, folders, torch.device("cpu"), group or ProcessGroup(), print)


def losses(trainer: Trainer) -> list[float]:
    """Train to the end and return the loss of each step."""
    values: list[float] = []
    trainer.run(lambda report: values.append(report.loss))
    return values
