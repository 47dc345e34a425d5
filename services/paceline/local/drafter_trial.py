"""Judges from a router's metrics whether a drafter works at all.

A head with wrong or damaged weights never changes the text, so only its acceptance rate reveals it.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass

from paceline.telemetry import metrics
from paceline.telemetry.exposition import parse_samples

MIN_VERDICTS = 100
MIN_ACCEPTANCE = 0.08  # a drafter with a true rate of 25 % falls below this once in 300,000 trials
_POLL_S = 2.0
_TIMEOUT_S = 10.0


@dataclass(frozen=True, slots=True)
class Verdicts:
    accepted: int = 0
    rejected: int = 0

    @property
    def total(self) -> int:
        return self.accepted + self.rejected

    @property
    def is_near_zero(self) -> bool:
        return self.accepted < MIN_ACCEPTANCE * self.total


def read_verdicts(page: str, drafter: str) -> Verdicts:
    """Count the draft tokens that were compared with the target's, in a round or after arriving late."""
    names = {metrics.DRAFT_POSITIONS.name, metrics.LATE_DRAFT_VERDICTS.name}
    counts = {"accepted": 0, "rejected": 0}
    for name, labels, value in parse_samples(page):
        if name in names and labels["drafter"] == drafter:
            counts[labels["verdict"]] += int(value)
    return Verdicts(**counts)


async def wait_for_verdicts(http_url: str, metrics_token: str, drafter: str) -> Verdicts:
    """Wait until requests have produced enough verdicts to judge the drafter by."""
    import httpx  # noqa: PLC0415  # slow to import, and most clusters have no trial

    headers = {"authorization": f"Bearer {metrics_token}"}
    verdicts = Verdicts()
    async with httpx.AsyncClient(base_url=http_url, headers=headers, timeout=_TIMEOUT_S, trust_env=False) as http:
        while verdicts.total < MIN_VERDICTS:
            await asyncio.sleep(_POLL_S)
            with suppress(httpx.HTTPError):  # the router may be restarting
                page = (await http.get("/metrics")).raise_for_status().text
                verdicts = await asyncio.to_thread(read_verdicts, page, drafter)
    return verdicts
