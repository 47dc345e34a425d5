"""Routing, flow control and backfill of context features."""

from paceline.common.types.features import FeatureChunk, FeatureWant, Feed
from paceline.common.types.params import SamplingParams
from paceline.engine.interface import Slice, StepPlan
from paceline.verifier.feeds import CHUNK_BYTES, FeatureFeeds, FeatureRange

ROW = 4
HOME, AWAY = Feed("d0:1", "inc", 3, "p"), Feed("d1:1", "inc-1", 5, "p")
AMPLE_CREDIT = 10**9


def feeds() -> FeatureFeeds:
    return FeatureFeeds({"p": ROW}, "float32")


def connected(ready: int = 20) -> FeatureFeeds:
    """Set up session s, whose draft worker at HOME has requested features from position 0."""
    made = feeds()
    made.set_computed("s", ready)
    made.set_feed("s", HOME)
    made.on_connect(HOME.address)
    [offer] = made.pop_outgoing(HOME.address)
    assert offer == FeatureChunk("s", 3, "inc", "p", dtype="float32")
    made.on_credit(HOME.address, AMPLE_CREDIT, [FeatureWant("s", 3, 0)])
    return made


def data(rows: FeatureRange) -> bytes:
    return b"".join(at.to_bytes(ROW, "little") for at in range(rows.start, rows.end))


def backfill(made: FeatureFeeds, address: str = HOME.address) -> list[FeatureChunk]:
    rows = made.next_backfill(address)
    if rows is not None:
        made.finish_backfill(rows, data(rows))
    return made.pop_outgoing(address)


def step(start: int, count: int) -> StepPlan:
    return StepPlan(1, (Slice("s", start, (1,) * count, 1, SamplingParams(), 1),))


def test_nothing_is_sent_before_the_draft_worker_requests_a_position() -> None:
    made = feeds()
    made.set_computed("s", 20)
    made.set_feed("s", HOME)
    assert made.addresses == {HOME.address}
    assert made.pop_outgoing(HOME.address) == []
    made.on_connect(HOME.address)
    assert [chunk.count for chunk in made.pop_outgoing(HOME.address)] == [0]
    made.on_credit(HOME.address, AMPLE_CREDIT, [])
    assert made.next_backfill(HOME.address) is None
    made.on_credit(HOME.address, 0, [FeatureWant("s", 3, 7)])
    [chunk] = backfill(made)
    assert (chunk.position, chunk.count) == (7, 13)
    assert chunk.data == data(FeatureRange("s", HOME, 7, 20))
    assert backfill(made) == []


def test_step_features_are_sent_at_once_without_rejected_drafts() -> None:
    made = connected()
    assert made.step_ranges(step(20, 4)) == []  # the past goes first
    backfill(made)
    [rows] = made.step_ranges(step(20, 4))
    assert rows == FeatureRange("s", HOME, 20, 24)
    made.set_computed("s", 22)  # the anchor and one draft were committed
    made.send_step_features(rows, data(rows))
    [chunk] = made.pop_outgoing(HOME.address)
    assert (chunk.position, chunk.count, chunk.data) == (20, 2, data(rows)[: 2 * ROW])
    [again] = made.step_ranges(step(22, 1))
    made.send_step_features(again, data(again))  # a step that committed nothing
    assert made.pop_outgoing(HOME.address) == []
    assert made.step_ranges(step(22, 1))


def test_deferred_features_wait_for_the_next_draft_request() -> None:
    made = connected()
    backfill(made)
    made.set_feed("s", HOME, deferred=True)
    assert made.step_ranges(step(20, 3)) == []
    made.set_computed("s", 23)
    assert made.next_backfill(HOME.address) is None
    made.set_feed("s", HOME)
    assert made.step_ranges(step(23, 1)) == []  # the past goes first
    made.set_computed("s", 24)
    assert [(chunk.position, chunk.count) for chunk in backfill(made)] == [(20, 4)]
    assert made.step_ranges(step(24, 1)) == [FeatureRange("s", HOME, 24, 25)]
    made.check_integrity()


def test_no_more_is_sent_than_there_is_credit_for() -> None:
    made = feeds()
    made.set_computed("s", 20)
    made.set_feed("s", HOME)
    made.on_connect(HOME.address)
    made.on_credit(HOME.address, 6 * ROW + 3, [FeatureWant("s", 3, 0)])
    assert [chunk.count for chunk in backfill(made)[1:]] == [6]
    assert made.next_backfill(HOME.address) is None
    assert made.step_ranges(step(6, 1)) == []
    made.on_credit(HOME.address, ROW, [])
    assert [chunk.count for chunk in backfill(made)] == [1]
    made.check_integrity()


def test_backfill_is_chunked_and_the_smallest_backlog_goes_first() -> None:
    made = connected(ready=CHUNK_BYTES)
    made.set_computed("short", 5)
    made.set_feed("short", Feed(HOME.address, "inc", 4, "p"))
    made.on_credit(HOME.address, 0, [FeatureWant("short", 4, 2)])
    sent = [chunk for _ in range(9) for chunk in backfill(made) if chunk.count]
    assert sent[0].session_id == "short"
    assert [chunk.position for chunk in sent[1:]] == [
        0,
        CHUNK_BYTES // ROW,
        2 * CHUNK_BYTES // ROW,
        3 * CHUNK_BYTES // ROW,
    ]
    assert all(len(chunk.data) <= CHUNK_BYTES for chunk in sent)


def test_features_are_resent_from_the_requested_position() -> None:
    made = connected()
    backfill(made)
    made.on_credit(HOME.address, 0, [FeatureWant("s", 3, 11), FeatureWant("s", 2, 0), FeatureWant("x", 3, 0)])
    assert [(chunk.position, chunk.count) for chunk in backfill(made)] == [(11, 9)]


def test_a_refusal_holds_until_the_next_round() -> None:
    made = connected()
    made.on_credit(HOME.address, 0, [FeatureWant("s", 3, refused=True)])
    assert made.next_backfill(HOME.address) is None
    made.set_feed("s", HOME)
    assert [chunk.count for chunk in made.pop_outgoing(HOME.address)] == [0]
    made.set_feed("s", HOME)
    assert made.pop_outgoing(HOME.address) == []


def test_missing_features_are_not_retried_under_the_same_lease() -> None:
    made = connected()
    rows = made.next_backfill(HOME.address)
    assert rows is not None
    made.mark_missing(rows)
    made.set_feed("s", HOME)
    assert backfill(made) == []
    assert made.step_ranges(step(20, 1)) == []
    made.set_feed("s", AWAY)
    made.on_connect(AWAY.address)
    made.on_credit(AWAY.address, AMPLE_CREDIT, [FeatureWant("s", 5, 0)])
    assert made.next_backfill(AWAY.address) is not None
    made.check_integrity()


def test_a_new_lease_discards_the_old_leases_backfill() -> None:
    made = connected()
    rows = made.next_backfill(HOME.address)
    assert rows is not None
    made.set_feed("s", AWAY)
    made.finish_backfill(rows, data(rows))
    assert made.pop_outgoing(HOME.address) == []
    made.on_connect(AWAY.address)
    [offer] = made.pop_outgoing(AWAY.address)
    assert (offer.incarnation, offer.lease_epoch, offer.count) == ("inc-1", 5, 0)
    made.on_credit(AWAY.address, AMPLE_CREDIT, [FeatureWant("s", 5, 0)])
    assert [chunk.count for chunk in backfill(made, AWAY.address)] == [20]


def test_a_broken_stream_is_offered_everything_anew() -> None:
    made = connected()
    rows = made.next_backfill(HOME.address)
    assert rows is not None
    made.on_disconnect(HOME.address)
    made.finish_backfill(rows, None)
    assert made.next_backfill(HOME.address) is None
    made.on_connect(HOME.address)
    assert [chunk.count for chunk in made.pop_outgoing(HOME.address)] == [0]
    made.on_credit(HOME.address, AMPLE_CREDIT, [FeatureWant("s", 3, 12)])
    assert [(chunk.position, chunk.count) for chunk in backfill(made)] == [(12, 8)]


def test_unknown_sessions_and_projectors_get_no_feed() -> None:
    made = connected()
    made.drop("s")
    assert not made.addresses
    assert made.next_backfill(HOME.address) is None
    made.set_feed("s", HOME)  # a round of a session that isn't held
    made.set_computed("other", 9)
    made.set_feed("other", Feed("d0:1", "inc", 1, "another projector"))
    made.set_feed("other", None)
    assert not made.addresses
    plain = FeatureFeeds({})
    plain.set_computed("s", 9)
    plain.set_feed("s", HOME)
    assert not plain.addresses
