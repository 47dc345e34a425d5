"""Merges the bundled draft adapter while a GGUF target is indexed, which leaves the other cores idle.

The draft is chosen only afterwards, so this is a guess. A wrong one leaves a folder that later targets can use.
"""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from paceline.engine.loader import names, resolver
from paceline.engine.loader.identity import fingerprint
from paceline.local import catalogue
from paceline.local.spec import Configurations

_MIN_TARGET_BYTES = 1 << 30  # a smaller target's steps are too short for a draft model


def expects_bundled_draft(configs: Configurations) -> bool:
    """Judge from the target's name and size alone. The draft's base model is never downloaded for a guess."""
    model = configs.verifier.engine.model
    if configs.uses_vllm or names.is_fake(model) or not resolver.demo_folder().is_dir():
        return False
    path = names.parse(model).local_path
    is_large_file = path is not None and path.is_file() and path.stat().st_size >= _MIN_TARGET_BYTES
    return is_large_file and catalogue.draft_models(model) == [catalogue.GENERAL_DRAFT]


@contextmanager
def merging_expected_draft(configs: Configurations, progress: resolver.Progress) -> Iterator[None]:
    """Merge during the block. A failure is ignored here; choosing the draft repeats and reports it."""
    with ThreadPoolExecutor(1) as pool:
        if expects_bundled_draft(configs):
            pool.submit(_merge_and_hash, progress)
        yield


def _merge_and_hash(progress: resolver.Progress) -> None:
    fingerprint(resolver.resolve(str(names.GENERAL_ADAPTER), progress).folder)
