"""Invariants of every simulated run, whatever faults were injected."""

from collections.abc import Sequence

from paceline.common.types.errors import InvalidRequest
from paceline.common.types.messages import SessionOpen, TokenSource
from paceline.common.types.requests import Completed, Started

from tests.sim.cluster import Cluster
from tests.sim.scenario import Outcome
from tests.sim.workers import SimVerifier, decode_without_speculation


def check(cluster: Cluster, outcomes: Sequence[Outcome]) -> None:
    """Check all invariants. Raises AssertionError with the session and the violation."""
    for outcome in outcomes:
        if outcome.refused:
            continue
        prefix = f"{outcome.spec.session_id}: "
        poisoned = outcome.spec.session_id in cluster.world.poison and isinstance(outcome.error, InvalidRequest)
        assert outcome.error is None or poisoned, prefix + f"failed with {outcome.error!r}"
        check_tokens(outcome, prefix)
        _check_proposers(cluster, outcome, prefix)
        if not (outcome.cancelled or poisoned):
            _check_completed(outcome, prefix)
    for fact in cluster.facts:
        cluster.world.provenance.check_workers(fact)
    assert not cluster.rounds.sessions, "sessions are left in the router"
    assert all(len(cohorts) == 0 for cohorts in cluster.rounds.cohorts.values()), "sessions are left in cohorts"
    assert not any(cohorts.in_lockstep or cohorts.num_on_credit for cohorts in cluster.rounds.cohorts.values())


def check_after_settling(cluster: Cluster) -> None:
    """Check that workers stop and free everything, and that only faults cause a resync."""
    cluster.settle()
    scenario, network = cluster.scenario, cluster.scenario.network
    for link in cluster.links.values():
        worker = link.worker
        assert not worker.alive or worker.sessions == 0, f"{worker.address} leaks sessions"
        if isinstance(worker, SimVerifier) and worker.alive:
            assert worker.verifier.num_used_kv_tokens == 0, f"{worker.address} leaks KV pages"
            worker.engine.check_integrity()
    loses_sessions = scenario.session_losses or scenario.step_failure_rate or scenario.verifier_faults
    if not (loses_sessions or network.drop or network.reorder):
        assert cluster.rounds.counters.verifier_resyncs == 0, "a session was reopened without a fault"
        if not (scenario.draft_faults or scenario.drains or network.duplicate):
            assert cluster.rounds.counters.draft_resyncs == 0, "a draft worker lost the text without a fault"


def _check_proposers(cluster: Cluster, outcome: Outcome, prefix: str) -> None:
    """Check that the router attributes each round to the drafts that the verifier really used."""
    policy = cluster.scenario.policy
    max_k = outcome.spec.speculation.max_draft_tokens or max(policy.default_draft_tokens, policy.max_lookup_tokens)
    for commit in outcome.commits:
        if commit.verdict.verify_len:
            used = cluster.world.provenance.proposal_of(commit.verdict)
            accepted = commit.verdict.tokens[: commit.verdict.accepted]
            assert used.tokens[: len(accepted)] == accepted, prefix + f"{commit} is not from {used}"
            assert commit.verdict.verify_len <= max_k, prefix + f"{commit} exceeds K"
            assert commit.drafted >= commit.verdict.verify_len, prefix + f"{commit}"
            used = used.prefix(commit.drafted)  # of a path, only the verified part counts for this round
            reported = commit.drafter, commit.proposer_model_id, commit.drafted, commit.confidence
            expected = used.drafter, used.proposer_model_id, len(used.tokens), used.confidence
            assert reported == expected, prefix + f"round {commit.round_id} verified {used}, not {reported}"


def check_tokens(outcome: Outcome, prefix: str) -> None:
    """Check that the delivered tokens are a prefix of the target's own output, without gaps or duplicates."""
    spec = outcome.spec
    opening = SessionOpen(spec.session_id, 1, "plain", spec.prompt, len(spec.prompt), spec.sampling)
    tokens, text = decode_without_speculation(opening)
    delivered = outcome.tokens
    assert delivered == tokens[: len(delivered)], prefix + f"expected {tokens}, got {delivered}"
    assert text.startswith(outcome.text), prefix + f"expected {text!r}, got {outcome.text!r}"
    index = 0
    for commit in outcome.commits:
        assert commit.index == index, prefix + f"round {commit.round_id} starts at {commit.index}, expected {index}"
        assert len(commit.verdict.sources) == len(commit.verdict.tokens), prefix + "expected one source per token"
        accepted = commit.verdict.sources.count(TokenSource.ACCEPTED)
        assert accepted <= commit.verdict.accepted <= commit.verdict.verify_len <= commit.drafted, (
            prefix + f"round {commit}"
        )
        index += len(commit.verdict.tokens)
    if not outcome.cancelled and outcome.error is None:
        assert (delivered, outcome.text) == (tokens, text), prefix + "the output is incomplete"


def _check_completed(outcome: Outcome, prefix: str) -> None:
    first, last = outcome.events[0], outcome.events[-1]
    assert isinstance(first, Started), prefix + f"begins with {first}"
    assert isinstance(last, Completed), prefix + f"ends with {last}"
    assert last.completion_tokens == len(outcome.tokens) == last.stats.committed, prefix + f"{last}"
    epochs = [commit.lease_epoch for commit in outcome.commits]
    rounds = [commit.round_id for commit in outcome.commits]
    assert epochs == sorted(epochs), prefix + f"lease epochs {epochs}"
    assert rounds == sorted(set(rounds)), prefix + f"round ids {rounds}"
