"""Who wrote what a round committed, told in a stream beside its text (``stream_options.include_provenance``)."""

from __future__ import annotations

from typing import Any

from paceline.router.backend import TokenReader
from paceline.types.requests import Committed

_DIGITS = 4  # of a confidence, which is an estimate


def provenance(event: Committed, reader: TokenReader | None) -> dict[str, Any]:
    """The fields of gRPC's ``Tokens``, in its words, and how each token reads.

    Args:
        reader: has read all tokens before these; None where they have no text.
    """
    verdict = event.verdict
    return {
        "index": event.index,
        "token_ids": list(verdict.tokens),
        "texts": None if reader is None else [reader.feed(token) for token in verdict.tokens],
        "sources": [source.name.lower() for source in verdict.sources],
        "proposer_model_id": event.proposer_model_id,
        "verifier_model_id": verdict.verifier_model_id,
        "drafter": event.drafter,
        "round_id": event.round_id,
        "lease_epoch": event.lease_epoch,
        "drafted": event.drafted,
        "verified": verdict.verify_len,
        "accepted": verdict.accepted,
        "lossy": verdict.lossy,
        "unaudited": event.unaudited,
        "confidence": [round(each, _DIGITS) for each in event.confidence],  # of each draft token, or none
    }
