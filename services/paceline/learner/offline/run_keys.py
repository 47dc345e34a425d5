"""Identifies a run of ``paceline adapt``, so that only the same command resumes it."""

from __future__ import annotations

from pathlib import Path

from paceline.engine.loader import resolver
from paceline.engine.loader.adapter import read_adapter
from paceline.engine.loader.identity import fingerprint
from paceline.engine.loader.resolver import LocalModel
from paceline.learner.offline.workspace import key_of

# The `weights_sha256` of the general draft in each release that bundled other weights.
_EARLIER_GENERAL_WEIGHTS = (
    "72eed46519834aed51d8bc96003b2e08717dd4a51d5efa754cef4a9a7df0677f",  # 0.4.0
)


def run_keys(answers_file: Path, draft: LocalModel, minutes: float) -> list[str]:
    """Return the key of a new run, followed by the keys that earlier releases gave to the same command."""
    folders = [draft.folder, *_earlier_general_drafts(draft)]
    return [key_of((answers_file.name, fingerprint(folder, draft.layers), minutes)) for folder in folders]


def _earlier_general_drafts(draft: LocalModel) -> list[Path]:
    """A run stores all trained weights, so it can continue although the draft that it began with has been replaced.

    Merging rounds differently on each processor, so only the cached copy of that draft has the right fingerprint.
    """
    if draft.adapter != resolver.GENERAL_ADAPTER:
        return []
    current = read_adapter(resolver.GENERAL_ADAPTER)
    earlier = [current.model_copy(update={"weights_sha256": digest}) for digest in _EARLIER_GENERAL_WEIGHTS]
    return [folder for folder in map(resolver.merged_folder, earlier) if folder.is_dir()]
