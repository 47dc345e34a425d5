"""Identifies a run of ``paceline adapt``, so that only the same command resumes it."""

from contextlib import suppress
from pathlib import Path

from paceline.common.types.errors import PacelineError
from paceline.engine.loader import names, resolver
from paceline.engine.loader.checkpoint.adapter import read_adapter
from paceline.engine.loader.identity import fingerprint
from paceline.engine.loader.resolver import LocalModel
from paceline.training.learner.offline.workspace import key_of

# The `weights_sha256` of the general draft in each release that bundled other weights.
_EARLIER_GENERAL_WEIGHTS = (
    "72eed46519834aed51d8bc96003b2e08717dd4a51d5efa754cef4a9a7df0677f",  # 0.4.0
)


def run_keys(answers_file: Path, draft: LocalModel, minutes: float) -> list[str]:
    """Return the key of a new run, followed by the keys that earlier releases gave to the same command."""
    fingerprints = [fingerprint(draft.folder, draft.layers), *_earlier_fingerprints(draft)]
    return [key_of((answers_file.name, value, minutes)) for value in fingerprints]


def _earlier_fingerprints(draft: LocalModel) -> list[str]:
    """For the general draft, return the fingerprints that it had in earlier releases.

    A run stores all trained weights, so it can continue although the draft that it began with has been replaced.
    Merging an adapter can round differently on each processor, so the fingerprints come from the cached merged models.
    """
    if draft.adapter != names.GENERAL_ADAPTER:
        return []
    current = read_adapter(names.GENERAL_ADAPTER)
    fingerprints = []
    for digest in _EARLIER_GENERAL_WEIGHTS:
        folder = resolver.merged_folder(current.model_copy(update={"weights_sha256": digest}))
        with suppress(PacelineError, OSError):  # a missing or damaged copy must not prevent a new run
            fingerprints.append(fingerprint(folder, draft.layers))
    return fingerprints
