"""Adds the counts of accepted and rejected prediction tokens to a request's last event."""

import asyncio
from dataclasses import replace

from paceline.common.types.requests import Chunk, Completed, StreamEvent
from paceline.router.rounds.sessions.session import SessionSpec
from paceline.speculation.prediction import PredictionUsage

_REPLAY_BATCH_TOKENS = 32  # of a resumed output, between yields to the event loop


async def start_usage(spec: SessionSpec) -> PredictionUsage | None:
    """Return the counts for the output so far, or None without a prediction."""
    if not spec.prediction:
        return None
    usage = PredictionUsage(spec.prediction)
    for index in range(0, len(spec.committed), _REPLAY_BATCH_TOKENS):
        usage.extend(spec.committed[index : index + _REPLAY_BATCH_TOKENS])
        await asyncio.sleep(0)
    return usage


def count_usage(usage: PredictionUsage, event: StreamEvent) -> StreamEvent:
    if isinstance(event, Chunk):
        usage.extend(event.tokens)
    elif isinstance(event, Completed):
        return replace(event, accepted_prediction_tokens=usage.accepted, rejected_prediction_tokens=usage.rejected)
    return event
