"""Judges from a router's metrics whether a drafter works at all, and later whether it is fast enough.

A head with wrong or damaged weights never changes the text, so only its acceptance rate reveals it. So does one that
was trained on other text, such as answers without reasoning.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from paceline.local.draft_ranking import MIN_GAIN
from paceline.telemetry import metrics
from paceline.telemetry.exposition import parse_samples

MIN_VERDICTS = 100
MIN_ACCEPTANCE = 0.08  # a drafter with a true rate of 25 % falls below this once in 300,000 trials
SPEED_VERDICTS = 5000  # those of about ten long answers, since acceptance varies much between prompts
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
    def acceptance(self) -> float:
        return self.accepted / self.total

    @property
    def is_near_zero(self) -> bool:
        return self.accepted < MIN_ACCEPTANCE * self.total


@dataclass(frozen=True, slots=True)
class Expectation:
    """Estimated speeds, as multiples of plain decoding's."""

    speedup_at: Callable[[float], float]  # the drafter's, by its acceptance rate
    rival_speedup: float  # the best draft model's, or 1

    def warning(self, drafter: str, acceptance: float) -> str:
        rival = f", against {self.rival_speedup:.1f} with a draft model" if self.rival_speedup > 1 else ""
        return (
            f"warning: the target accepts {acceptance:.0%} of the tokens from the drafter {drafter}, for an estimated "
            f"{self.speedup_at(acceptance):.1f} times the speed of plain decoding{rival}"
        )


def is_too_slow(speedup: float, rival_speedup: float) -> bool:
    """The rival must lead by a margin, because its acceptance rate is only assumed."""
    return speedup < max(1.0, rival_speedup / MIN_GAIN)


def read_verdicts(page: str, drafter: str) -> Verdicts:
    """Count the draft tokens that were compared with the target's, in a round or after arriving late."""
    names = {metrics.DRAFT_POSITIONS.name, metrics.LATE_DRAFT_VERDICTS.name}
    counts = {"accepted": 0, "rejected": 0}
    for name, labels, value in parse_samples(page):
        if name in names and labels["drafter"] == drafter:
            counts[labels["verdict"]] += int(value)
    return Verdicts(**counts)


async def wait_for_verdicts(http_url: str, metrics_token: str, drafter: str, count: int = MIN_VERDICTS) -> Verdicts:
    """Wait until requests have produced ``count`` verdicts on the drafter's tokens."""
    import httpx  # noqa: PLC0415  # slow to import, and most clusters have no trial

    headers = {"authorization": f"Bearer {metrics_token}"}
    verdicts = Verdicts()
    async with httpx.AsyncClient(base_url=http_url, headers=headers, timeout=_TIMEOUT_S, trust_env=False) as http:
        while verdicts.total < count:
            await asyncio.sleep(_POLL_S)
            with suppress(httpx.HTTPError):  # the router may be restarting
                page = (await http.get("/metrics")).raise_for_status().text
                verdicts = await asyncio.to_thread(read_verdicts, page, drafter)
    return verdicts
