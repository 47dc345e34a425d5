"""Numbers that several processes count together."""

from __future__ import annotations

from pathlib import Path

import pytest
from paceline.telemetry import metrics
from paceline.telemetry.series import Book

TOKENS, RUNNING, LENGTH = metrics.PROMPT_TOKENS, metrics.RUNNING, metrics.VERIFY_LENGTH


def test_a_histogram_has_a_value_in_the_first_bucket_that_reaches_it() -> None:
    book = Book()
    lengths = book.histogram(LENGTH, "m")
    for value in (0, 1, 1, 4, 5, 99):
        lengths.observe(value)
    lengths.observe(2, times=10)
    *buckets, total = book.totals()[LENGTH.name, ("m",)]
    assert dict(zip(LENGTH.bounds, buckets, strict=False)) == {
        0: 1, 1: 2, 2: 10, 3: 0, 4: 1, 6: 1, 8: 0, 12: 0, 16: 0, 32: 0,
    }  # fmt: skip
    assert (buckets[-1], total) == (1, 0 + 1 + 1 + 4 + 5 + 99 + 20)


def test_everybody_tells_what_all_have_counted(tmp_path: Path) -> None:
    books = [Book(tmp_path) for _ in range(3)]
    for number, book in enumerate(books, 1):
        book.number(RUNNING).set(number)
        book.number(TOKENS, f"model {number % 2}").add(10 * number)
        book.histogram(LENGTH, "m").observe(number)
        book.number(metrics.BUILD_INFO, "router", "1").set(1)
    for book in books:
        totals = book.totals()
        assert totals[RUNNING.name, ()] == [6]
        assert (totals[TOKENS.name, ("model 0",)], totals[TOKENS.name, ("model 1",)]) == ([20], [40])
        assert totals[LENGTH.name, ("m",)][-1] == 6
        assert totals[metrics.BUILD_INFO.name, ("router", "1")] == [1], "the same for all of them"


def test_what_the_dead_have_counted_stays_and_somebody_goes_on_with_it(tmp_path: Path) -> None:
    lives, dies = Book(tmp_path), Book(tmp_path)
    for book in (lives, dies):
        book.number(RUNNING).set(4)
        book.number(TOKENS, "m").add(5)
    del dies, book
    assert (lives.totals()[RUNNING.name, ()], lives.totals()[TOKENS.name, ("m",)]) == ([4], [10])
    with next(tmp_path.glob("1.series")).open("a") as names:
        names.write('["paceline_prompt_tok')  # it was killed while it wrote
    heir = Book(tmp_path)
    assert lives.totals()[RUNNING.name, ()] == [4]
    heir.number(TOKENS, "m").add(1)
    heir.number(TOKENS, "another").add(7)
    for book in (lives, heir):
        assert (book.totals()[TOKENS.name, ("m",)], book.totals()[TOKENS.name, ("another",)]) == ([11], [7])
    assert len(list(tmp_path.glob("*.numbers"))) == 2


def test_a_follower_counts_on_from_what_was_counted_before(tmp_path: Path) -> None:
    first = Book(tmp_path)
    first.follower(metrics.ROUTER_TIME).follow(3)
    del first
    second = Book(tmp_path)
    follower = second.follower(metrics.ROUTER_TIME)
    follower.follow(1)
    follower.follow(2.5)
    assert second.totals()[metrics.ROUTER_TIME.name, ()] == [5.5]


def test_series_beyond_the_room_there_is_are_left_out(caplog: pytest.LogCaptureFixture) -> None:
    book = Book(numbers=2)
    for name in "abc":
        book.number(TOKENS, name).add()
    assert [labels for _, labels in book.totals()] == [("a",), ("b",)]
    assert "no room for series ('c',) of paceline_prompt_tokens_total" in caplog.text


def test_workers_that_come_and_go_never_fill_a_book(tmp_path: Path) -> None:
    book, other = Book(tmp_path, numbers=2), Book(tmp_path)
    for worker in range(10):
        book.retire(lambda key: key[0] == metrics.LINK_LOSSES.name)
        book.number(metrics.LINK_LOSSES, "draft", str(worker)).add()
        book.number(metrics.LOST_ROUNDS).add()
    assert other.totals() == {(metrics.LINK_LOSSES.name, ("draft", "9")): [1], (metrics.LOST_ROUNDS.name, ()): [10]}
