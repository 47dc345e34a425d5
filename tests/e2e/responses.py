"""Helpers that record a streamed response's tokens and inter-chunk gaps while a fault is injected."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from paceline_client import AsyncClient, AsyncStream, Chunk, GenerateOptions, Speculation

from tests.e2e.hosting import HostedCluster
from tests.support.waiting import until

# The prompt is repetitive, so that the n-gram drafter finds matches.
PROMPT = (
    "The first rider breaks the wind. The second rider breaks the wind. The third rider breaks the wind. The fourth"
)
SAMPLINGS: dict[str, GenerateOptions] = {
    "greedy": {"temperature": 0.0},
    # With the demo model, this seed's second token beats the greedy one by over 3 logits, far more than processors
    # differ. Most seeds only repeat the prompt's pattern, as greedy decoding does.
    "sampled": {"temperature": 0.8, "top_p": 1.0, "seed": 20_350},
}


def fixed_length_options(sampling: str, speculation: Speculation, num_tokens: int) -> GenerateOptions:
    """Return options that generate exactly ``num_tokens`` tokens."""
    return {**SAMPLINGS[sampling], "max_tokens": num_tokens, "ignore_eos": True, "speculation": speculation}


def fixed_speculation(drafter: str) -> Speculation:
    """Return speculation options that draft four tokens per round with this drafter."""
    return Speculation("fixed", 4, drafter)


@dataclass(slots=True)
class StreamRecord:
    """A streamed response as the client saw it. ``gaps`` has the seconds between consecutive chunks."""

    tokens: list[int] = field(default_factory=list)
    text: str = ""
    gaps: list[float] = field(default_factory=list)
    num_gaps_before: int = 0
    """The number of gaps recorded before the fault was injected."""
    resumes: int = 0
    migrated: bool = False
    """Whether the session got a new lease after the fault."""
    class_changed: bool = False
    _last_chunk_at: float = 0.0

    def add(self, chunk: Chunk) -> None:
        now = time.monotonic()
        if self.tokens:
            self.gaps.append(now - self._last_chunk_at)
        self._last_chunk_at = now
        self.tokens += [token.id for token in chunk.tokens]
        self.text += chunk.text

    @property
    def max_gap_before_s(self) -> float:
        """The longest gap before the fault."""
        return max(self.gaps[: self.num_gaps_before])

    @property
    def max_gap_after_s(self) -> float:
        """The longest gap after the fault."""
        return max(self.gaps[self.num_gaps_before :])


async def stream_with_fault(
    client: AsyncClient,
    prompt: str,
    options: GenerateOptions,
    inject: Callable[[], Awaitable[None]],
    *,
    tokens_before: int,
    took_effect: Callable[[AsyncStream, int], bool],
    tokens_after: int,
) -> StreamRecord:
    """Stream a response, and run ``inject`` concurrently once ``tokens_before`` tokens have arrived.

    The stream is closed ``tokens_after`` tokens after ``inject`` has finished and ``took_effect`` holds. That predicate
    receives the stream and its lease epoch from before the fault.
    """
    record, injection, epoch, stop_at = StreamRecord(), None, 0, None
    async with client.stream(prompt, **options) as stream:
        async for chunk in stream:
            record.add(chunk)
            if injection is None and len(record.tokens) >= tokens_before:
                record.num_gaps_before = len(record.gaps)
                epoch, injection = stream.lease_epoch, asyncio.ensure_future(inject())
            if stop_at is None and injection is not None and injection.done() and took_effect(stream, epoch):
                stop_at = len(record.tokens) + tokens_after
            if stop_at is not None and len(record.tokens) >= stop_at:
                break
        record.resumes, record.class_changed = stream.resumes, stream.class_changed
        record.migrated = stream.lease_epoch > epoch
    assert injection is not None, f"{len(record.tokens)} tokens arrived, but the fault was due after {tokens_before}"
    await injection
    assert stop_at is not None, f"{len(record.tokens)} tokens arrived, and the fault had no visible effect: {record}"
    return record


@dataclass(frozen=True, slots=True)
class Placement:
    """The processes that serve a request."""

    replica_pid: int  # process id
    verifier: str  # worker name
    draft: str


async def only_request_placement(hosted: HostedCluster) -> Placement:
    """Wait until the only running request has both workers, and return its placement."""
    placements: list[Placement] = []

    async def is_placed() -> bool:
        for pid, status in (await hosted.statuses()).items():
            workers = status["stats"]["workers"]
            addresses = {worker["side"]: worker["address"] for worker in workers if worker["sessions"]}
            if addresses.keys() == {"verifier", "draft"}:
                placements.append(
                    Placement(pid, hosted.worker_at(addresses["verifier"]), hosted.worker_at(addresses["draft"]))
                )
        return bool(placements)

    await until(is_placed, "the request to have a verifier and a draft worker", hosted.log_tails)
    return placements[0]
