"""Downloads a local cluster's models and checks that they fit each other, before any process starts."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping

from paceline.engine.fake.tokenizer import fake_tokenizer_files
from paceline.engine.loader import resolver
from paceline.engine.loader.tokenizer import tokenizer_files
from paceline.text.codec import fingerprint, token_table
from paceline.types.errors import InvalidRequest
from paceline.types.vocabulary import VocabularyDigest


def fetch_models(names: Iterable[str], progress: resolver.Progress) -> dict[str, resolver.LocalModel]:
    """The models on disk, by name. Fake models have no files and are left out."""
    fetched = {}
    for name in names:
        if name.partition(":")[0] != "fake":
            started_at = time.monotonic()
            fetched[name] = resolver.resolve(name, progress)
            progress(f"model {name}: on disk after {time.monotonic() - started_at:.1f} s")
    return fetched


def check_draft_model(draft: str, target: str, fetched: Mapping[str, resolver.LocalModel]) -> None:
    """Raise InvalidRequest if a router would not pair the two models."""
    draft_files, target_files = (
        tokenizer_files(fetched[name].folder) if name in fetched else fake_tokenizer_files() for name in (draft, target)
    )
    if fingerprint(draft_files) == fingerprint(target_files):
        return
    draft_tokens = token_table(draft_files)
    target_tokens = token_table(target_files)
    reason = VocabularyDigest.of(draft_tokens).mismatch(VocabularyDigest.of(target_tokens))
    if not reason:
        return
    shared_ids = draft_tokens.keys() & target_tokens.keys()
    first = min((index for index in shared_ids if draft_tokens[index] != target_tokens[index]), default=None)
    if first is not None:
        reason += f" (id {first} is {draft_tokens[first]!r} in the draft model"
        reason += f" and {target_tokens[first]!r} in the target)"
    raise InvalidRequest("draft_model", expected=f"a model with the vocabulary of {target}", got=draft, hint=reason)
