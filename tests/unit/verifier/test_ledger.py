"""Fencing: which rounds a session admits (docs/design/protocol.md)."""

from dataclasses import replace

import pytest
from paceline.common.types.messages import Fence, PrefixDigest, Resync, ResyncReason, SessionOpen, TokenSource, Verdict
from paceline.common.types.params import SamplingParams
from paceline.verifier.ledger import SessionLedger, unknown_session_resync

OPENING = SessionOpen("s", 7, "r", (1, 2, 3, 4), 3, SamplingParams())
VERDICT = Verdict((5, 6), (TokenSource.ACCEPTED, TokenSource.BONUS), 1, 1)


def fence(tokens: tuple[int, ...] = OPENING.tokens, *, round_id: int = 1, epoch: int = 7, of: str = "me") -> Fence:
    return Fence("s", of, epoch, round_id, len(tokens), PrefixDigest(tokens).value)


@pytest.fixture
def ledger() -> SessionLedger:
    return SessionLedger(OPENING)


@pytest.fixture
def after_round(ledger: SessionLedger) -> SessionLedger:
    ledger.commit(fence(round_id=4), VERDICT)
    return ledger


def test_a_round_that_continues_the_prefix_is_fresh(ledger: SessionLedger) -> None:
    assert ledger.admit(fence(), "me") is None
    assert (ledger.num_output_tokens, ledger.last_round_id) == (1, None)


def test_a_commit_extends_tokens_and_digest(after_round: SessionLedger) -> None:
    assert after_round.tokens == [1, 2, 3, 4, 5, 6]
    assert after_round.digest == PrefixDigest([1, 2, 3, 4, 5, 6]).value
    assert (after_round.num_output_tokens, after_round.last_round_id) == (3, 4)
    assert after_round.admit(fence((1, 2, 3, 4, 5, 6), round_id=5), "me") is None


def test_a_repeated_round_gets_the_same_verdict(after_round: SessionLedger) -> None:
    assert after_round.admit(fence(round_id=4), "me") == VERDICT


@pytest.mark.parametrize(
    ("wrong", "reason"),
    [
        (fence(of="another"), ResyncReason.OTHER_INCARNATION),
        (fence(epoch=6), ResyncReason.STALE_LEASE),
        (fence(round_id=3), ResyncReason.OLD_ROUND),
        (fence((1, 2, 3, 4, 5, 6), round_id=4), ResyncReason.OLD_ROUND),
        (fence(round_id=5), ResyncReason.PREFIX_MISMATCH),
        (replace(fence((1, 2, 3, 4, 5, 6), round_id=5), prefix_digest=b"x" * 8), ResyncReason.PREFIX_MISMATCH),
    ],
)
def test_a_fence_mismatch_reports_the_committed_length(
    after_round: SessionLedger, wrong: Fence, reason: ResyncReason
) -> None:
    assert after_round.admit(wrong, "me") == Resync(reason, 6)


def test_a_lease_never_opened_here_is_unknown(ledger: SessionLedger) -> None:
    assert ledger.admit(fence(epoch=8), "me") == Resync(ResyncReason.UNKNOWN_SESSION, 0)


def test_a_session_never_opened_here_is_unknown() -> None:
    assert unknown_session_resync(fence(), "me") == Resync(ResyncReason.UNKNOWN_SESSION, 0)
    assert unknown_session_resync(fence(), "another") == Resync(ResyncReason.OTHER_INCARNATION, 0)


def test_committing_out_of_order_is_a_bug(after_round: SessionLedger) -> None:
    with pytest.raises(AssertionError):
        after_round.commit(fence(round_id=5), VERDICT)
    with pytest.raises(AssertionError):
        after_round.commit(fence((1, 2, 3, 4, 5, 6), round_id=4), VERDICT)
