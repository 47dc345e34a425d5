"""With the demo model and two processes of each service, SIGKILL in mid-stream changes no token."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator

import pytest
from paceline_client import AsyncClient, AsyncStream, Client, Generation, Speculation

from tests.e2e.hosting import ENDLESS_TOKENS, HostedCluster, kill_process, logs_on_failure
from tests.e2e.responses import (
    PROMPT,
    SAMPLINGS,
    Placement,
    StreamRecord,
    fixed_length_options,
    fixed_speculation,
    only_request_placement,
    stream_with_fault,
)

pytestmark = [pytest.mark.e2e, pytest.mark.model]

TOKENS = 64
TOKENS_BEFORE, TOKENS_AFTER = 16, 16
DRAFTERS = ("ngram", "dspark")
Report = Callable[[str], None]


class Baseline:
    """Caches the target's output without speculation, and extends it on demand."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._cached: dict[str, Generation] = {}

    def generate(self, sampling: str, num_tokens: int) -> Generation:
        """Return a generation of at least ``num_tokens`` tokens."""
        cached = self._cached.get(sampling)
        if cached is None or len(cached.token_ids) < num_tokens:
            num_tokens = -(-num_tokens // TOKENS) * TOKENS
            cached = self._client.generate(PROMPT, **fixed_length_options(sampling, Speculation("off"), num_tokens))
            assert len(cached.token_ids) == num_tokens
            assert cached.speculation.drafted_tokens == 0
            self._cached[sampling] = cached
        return cached


@pytest.fixture(scope="module")
def baseline(demo_cluster: HostedCluster) -> Iterator[Baseline]:
    with Client(demo_cluster.address) as client:
        yield Baseline(client)


@pytest.mark.parametrize("drafter", DRAFTERS)
def test_drafters_change_no_token(
    demo_cluster: HostedCluster, baseline: Baseline, report: Report, drafter: str
) -> None:
    with Client(demo_cluster.address) as client:
        for sampling in SAMPLINGS:
            expected = baseline.generate(sampling, TOKENS)
            drafted = client.generate(
                PROMPT, **fixed_length_options(sampling, fixed_speculation(drafter), len(expected.token_ids))
            )
            assert drafted.token_ids == expected.token_ids, sampling
            assert drafted.text == expected.text
            assert drafted.resumes == 0
            assert drafted.speculation.drafted_tokens > 0
            report(f"{sampling}, {drafter}: τ {drafted.speculation.accepted_length or 1:.2f}")
    assert baseline.generate("greedy", TOKENS).token_ids != baseline.generate("sampled", TOKENS).token_ids


@pytest.mark.parametrize(("sampling", "drafter"), [("sampled", "dspark"), ("greedy", "ngram")])
async def test_a_dead_draft_worker_changes_no_token(
    demo_cluster: HostedCluster, baseline: Baseline, report: Report, sampling: str, drafter: str
) -> None:
    trial = Trial(demo_cluster, baseline, sampling, drafter)
    record, _ = await trial.run(lambda placement: demo_cluster.kill(placement.draft), lambda stream, epoch: True)
    assert record.resumes == 0
    report(trial.summary("draft worker", record))
    await trial.assert_serves()


@pytest.mark.parametrize(("sampling", "drafter"), [("sampled", "ngram"), ("greedy", "dspark")])
async def test_a_dead_verifier_changes_no_token(
    demo_cluster: HostedCluster, baseline: Baseline, report: Report, sampling: str, drafter: str
) -> None:
    trial = Trial(demo_cluster, baseline, sampling, drafter)
    migrated = lambda stream, epoch: stream.lease_epoch > epoch  # noqa: E731
    record, _ = await trial.run(lambda placement: demo_cluster.kill(placement.verifier), migrated)
    assert record.migrated, "the session did not migrate"
    assert record.resumes == 0
    assert not record.class_changed
    report(trial.summary("verifier", record))
    await trial.assert_serves()


@pytest.mark.parametrize(("sampling", "drafter"), [("sampled", "dspark"), ("greedy", "ngram")])
async def test_a_dead_router_replica_changes_no_token(
    demo_cluster: HostedCluster, baseline: Baseline, report: Report, sampling: str, drafter: str
) -> None:
    async def kill(placement: Placement) -> None:
        kill_process(placement.replica_pid)

    trial = Trial(demo_cluster, baseline, sampling, drafter)
    record, placement = await trial.run(kill, lambda stream, epoch: stream.resumes > 0)
    assert not record.class_changed
    report(f"{trial.summary('router replica', record)}, {record.resumes} resume(s)")
    await trial.assert_serves()
    assert placement.replica_pid not in await demo_cluster.statuses()


class Trial:
    """One request during which a process is killed."""

    def __init__(self, hosted: HostedCluster, baseline: Baseline, sampling: str, drafter: str) -> None:
        self._hosted, self._baseline = hosted, baseline
        self._sampling, self._drafter = sampling, drafter

    async def run(
        self, kill: Callable[[Placement], Awaitable[None]], took_effect: Callable[[AsyncStream, int], bool]
    ) -> tuple[StreamRecord, Placement]:
        """Kill after TOKENS_BEFORE tokens, read TOKENS_AFTER more, and compare the output with the baseline."""
        placements: list[Placement] = []

        async def inject() -> None:
            placements.append(await only_request_placement(self._hosted))
            await kill(placements[0])

        await self._hosted.until_idle()
        options = fixed_length_options(self._sampling, fixed_speculation(self._drafter), ENDLESS_TOKENS)
        async with logs_on_failure(self._hosted.log_tails), AsyncClient(self._hosted.address) as client:
            record = await stream_with_fault(
                client,
                PROMPT,
                options,
                inject,
                tokens_before=TOKENS_BEFORE,
                took_effect=took_effect,
                tokens_after=TOKENS_AFTER,
            )
        await self._hosted.until_healthy()
        expected = await asyncio.to_thread(self._baseline.generate, self._sampling, len(record.tokens))
        assert tuple(record.tokens) == expected.token_ids[: len(record.tokens)]
        assert expected.text.startswith(record.text)
        return record, placements[0]

    def summary(self, victim: str, record: StreamRecord) -> str:
        """Describe the stall that the client saw."""
        stall_s = max(0.0, record.max_gap_after_s - record.max_gap_before_s)
        return (
            f"kill -9 of the {victim} ({self._sampling}, {self._drafter}): stall {stall_s:.2f} s, longest gap "
            f"{record.max_gap_after_s:.2f} s, {record.max_gap_before_s:.2f} s before"
        )

    async def assert_serves(self) -> None:
        """Assert that the recovered cluster still produces the baseline output."""
        async with AsyncClient(self._hosted.address) as client:
            result = await client.generate(
                PROMPT, **fixed_length_options(self._sampling, fixed_speculation(self._drafter), 8)
            )
        assert result.token_ids == self._baseline.generate(self._sampling, 8).token_ids[:8]
