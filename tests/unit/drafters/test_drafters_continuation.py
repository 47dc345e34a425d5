"""The continuation drafter: reuse of earlier completions, tenant isolation and eviction."""

import random
from array import array
from collections.abc import Callable, Sequence
from typing import Any

import pytest
from paceline.cache.prefixes.continuations import Continuation, ContinuationScope, make_context_digests
from paceline.common.types.params import SamplingParams, VerificationMode
from paceline.drafters.interface import DraftRequest, DraftSession
from paceline.drafters.lookups.completion_index import CompletionIndex
from paceline.drafters.lookups.drafter import ContinuationDrafter
from paceline.drafters.lookups.history import CompletionHistory
from paceline.drafters.lookups.occurrences import Suffix

from tests.unit.draft.draft_kit import agreeing, opening

GREEDY = SamplingParams(temperature=0.0, max_tokens=10_000)
TEMPLATE_END = [7, 8, 9]  # every prompt's


class Clock:
    now = 0.0

    def __call__(self) -> float:
        return self.now


def text(length: int, seed: int) -> list[int]:
    rng = random.Random(seed)
    return [rng.randrange(100, 40_000) for _ in range(length)]


def written(
    drafter: ContinuationDrafter, prompt: Sequence[int], completion: Sequence[int], *, k: int = 8, **fields: Any
) -> int:
    """Generate a completion with the drafter's proposals, and return the rounds it took."""
    start = opening(tokens=prompt, **({"sampling": GREEDY} | fields))
    session = DraftSession.opened(start, drafter.name)
    drafter.open(session)
    whole, rounds = [*prompt, *completion], 0
    while len(session.tokens) < len(whole):
        (proposal,) = drafter.propose([DraftRequest("s", len(session.tokens), k)])
        assert len(proposal.tokens) <= k
        assert len(proposal.distributions) == (len(proposal.tokens) if session.sampling.rejects else 0)
        accepted = agreeing(proposal.tokens, whole, len(session.tokens), len(whole))
        session.tokens.extend(whole[len(session.tokens) : len(session.tokens) + accepted + 1])
        rounds += 1
    drafter.close("s")
    return rounds


def test_a_repeated_completion_takes_a_round_for_every_k_and_one_tokens() -> None:
    drafter = ContinuationDrafter(CompletionHistory())
    traffic = [([*text(200, seed), *TEMPLATE_END], text(90, 100 + seed)) for seed in range(40)]
    assert [written(drafter, *entry) for entry in traffic] == [90] * 40
    assert [written(drafter, *entry) for entry in traffic] == [10] * 40
    assert len(drafter.history.for_tenant("") or ()) == 40  # what is known is not kept twice


@pytest.mark.parametrize("change", ["replaced", "put in", "left out"])
@pytest.mark.parametrize("place", [5, 150, 199])
def test_a_near_repeat_is_followed_around_its_changes(change: str, place: int) -> None:
    drafter = ContinuationDrafter(CompletionHistory())
    prompt, completion = text(200, 1), text(120, 2)
    for seed in range(10, 20):  # others, asked later, which end alike
        written(drafter, [*prompt, *TEMPLATE_END], completion)
        written(drafter, [*text(200, seed), *TEMPLATE_END], text(120, seed + 50))
    prompt[place] = 50
    for at in (90, 50, 20):
        completion[at : at + (change != "put in")] = [] if change == "left out" else [50 + at]
    assert written(drafter, [*prompt, *TEMPLATE_END], completion) <= 24


def test_a_passage_is_found_in_the_middle_of_another_completion() -> None:
    drafter = ContinuationDrafter(CompletionHistory())
    passage = text(80, 5)
    written(drafter, text(50, 6), [*text(30, 7), *passage, *text(30, 8)])
    assert written(drafter, text(50, 9), [*text(20, 10), *passage]) <= 20 + 3 + 10


def test_tenants_share_nothing_and_may_opt_out() -> None:
    drafter = ContinuationDrafter(CompletionHistory(excluded_tenants={"shy"}))
    prompt, completion = text(50, 1), text(40, 2)

    def rounds(**fields: Any) -> int:
        return written(drafter, prompt, completion, **fields)

    assert [rounds(tenant="a"), rounds(tenant="b"), rounds(tenant="a")] == [40, 40, 5]
    assert [rounds(tenant="shy"), rounds(tenant="shy")] == [40, 40]
    assert [rounds(tenant="c", continuations=False), rounds(tenant="c")] == [40, 40]
    assert [rounds(tenant="c", continuations=False), rounds(tenant="c")] == [40, 5]


def test_rejection_mode_drafts_from_completions_independent_of_its_noise() -> None:
    drafter = ContinuationDrafter(CompletionHistory())
    prompt, completion = text(50, 1), text(40, 2)

    def rounds(seed: int, *, rejects: bool, relaxed: float | None = None) -> int:
        mode = VerificationMode.REJECTION if rejects else VerificationMode.AGREEMENT
        sampling = SamplingParams(seed=seed, max_tokens=99, verification_mode=mode, relaxed_acceptance=relaxed)
        return written(drafter, prompt, completion, sampling=sampling)

    assert [rounds(1, rejects=True), rounds(2, rejects=False, relaxed=0.5)] == [40, 40]  # neither is learnt
    assert [rounds(1, rejects=False), rounds(2, rejects=True), rounds(1, rejects=True)] == [40, 5, 40]
    assert rounds(1, rejects=False) == 5


def test_completions_expire_and_the_oldest_are_evicted() -> None:
    clock = Clock()
    drafter = ContinuationDrafter(CompletionHistory(tokens_per_tenant=1000, ttl_s=60, clock=clock))
    traffic = [(text(50, seed), text(100, 100 + seed)) for seed in range(20)]
    for entry in traffic:
        assert written(drafter, *entry) == 100
    passages = drafter.history.for_tenant("")
    assert passages is not None
    assert len(passages) == 7  # of 132 tokens and a boundary each
    assert [written(drafter, *entry) for entry in traffic[-7:]] == [12] * 7
    clock.now = 61
    assert written(drafter, *traffic[-1]) == 100


def test_the_least_recently_used_tenant_is_evicted() -> None:
    drafter = ContinuationDrafter(CompletionHistory(max_tenants=2))
    prompt, completion = text(50, 1), text(40, 2)
    rounds = [written(drafter, prompt, completion, tenant=tenant) for tenant in "abacab"]
    assert rounds == [40, 40, 5, 40, 5, 40]


class Neighbours:
    """Other draft workers, which respond immediately."""

    def __init__(self) -> None:
        self.published: list[Continuation] = []
        self.num_lookups = 0
        self._known: dict[bytes, Continuation] = {}

    def publish(self, owner: ContinuationScope, completion: Continuation) -> None:
        self.published.append(completion)
        self._known.update({owner.make_key(context): completion for context in completion.contexts})

    def fetch(
        self, owner: ContinuationScope, contexts: tuple[bytes, ...], on_found: Callable[[Continuation], object]
    ) -> None:
        self.num_lookups += 1
        for key in map(owner.make_key, contexts):
            if key in self._known:
                on_found(self._known[key])
                return


def test_completions_are_shared_between_workers() -> None:
    others = Neighbours()
    near, far = (ContinuationDrafter(CompletionHistory(remote=others)) for _ in range(2))
    prompt, completion = text(50, 1), text(40, 2)
    assert [written(near, prompt, completion, tenant="a") for _ in range(2)] == [40, 5]
    (published,) = others.published
    assert len(published.pack()) < 2 * 72 + 50
    assert written(far, prompt, completion, tenant="a") == 5
    assert written(far, prompt, completion, tenant="b") == 40
    other = ContinuationDrafter(CompletionHistory(remote=others))
    assert written(other, prompt, completion, tenant="a", tokenizer_fingerprint="of another target") == 40


def test_opting_out_disables_publishing_and_fetching() -> None:
    others = Neighbours()
    drafter = ContinuationDrafter(CompletionHistory(remote=others, excluded_tenants={"shy"}))
    prompt, completion = text(50, 1), text(40, 2)
    for fields in ({"tenant": "shy"}, {"continuations": False}):
        assert [written(drafter, prompt, completion, **fields) for _ in range(2)] == [40, 40]
    assert (others.published, others.num_lookups) == ([], 0)


def test_a_late_completion_with_the_same_noise_ends_drafts_by_rejection() -> None:
    memory = CompletionHistory()
    drafter, prompt, completion = ContinuationDrafter(memory), text(50, 1), text(40, 2)
    rejecting = SamplingParams(seed=5, max_tokens=1000, verification_mode=VerificationMode.REJECTION)
    sampled = SamplingParams(seed=5, max_tokens=1000)
    written(drafter, prompt, completion)
    start = opening(tokens=prompt, sampling=rejecting)
    drafter.open(DraftSession.opened(start, drafter.name))
    ask = DraftRequest("s", len(prompt), 4)
    assert len(drafter.propose([ask])[0].tokens) == 4
    written(ContinuationDrafter(memory), prompt, text(40, 3), sampling=sampled)
    assert drafter.propose([ask])[0].tokens == ()


def damaged(record: bytes) -> list[bytes]:
    return [b"", record[:5], record[:-1], b"\x09" + record[1:], record[:3] + b"\x03" + record[4:], record[:30]]


def test_records_are_read_as_they_were_written_or_not_at_all() -> None:
    for largest in (60_000, 150_000):
        completion = Continuation(make_context_digests(range(1, 100)), array("I", [1, 2, 3, largest]), 2, b"n" * 12)
        record = completion.pack()
        assert Continuation.unpack(record) == completion
        assert [Continuation.unpack(entry) for entry in damaged(record)] == [None] * 6


def test_prompts_that_begin_alike_share_contexts() -> None:
    prompt = text(1000, 1)
    changed = [*prompt[:500], 1, *prompt[501:]]
    contexts, others = make_context_digests(prompt), make_context_digests(changed)
    assert [entry == other for entry, other in zip(contexts, others, strict=True)] == [False, False, False]
    changed = [*prompt[:600], 1, *prompt[601:]]
    assert [entry in make_context_digests(changed) for entry in contexts] == [
        False,
        False,
        True,
    ]  # 1000, 768 and 512 tokens


def test_the_ring_buffer_never_matches_overwritten_tokens() -> None:
    """Completions use a tiny vocabulary, so that n-grams repeat everywhere and the ring buffer wraps many times."""
    rng = random.Random(4)
    passages = CompletionIndex(300)
    num_checked = 0
    for number in range(300):
        completion = [rng.randrange(6) for _ in range(rng.randrange(4, 70))]
        assert isinstance(passages.add(_continuation(number, completion), float(number)), bool)
        passages.expire(number - 5.0)
        query = [rng.randrange(6) for _ in range(40)]
        held = [list(passages.tokens[kept.start : kept.end]) for kept in passages._entries]
        assert sum(map(len, held)) + len(held) < 300
        suffix = Suffix.of(query, 40)
        places = sorted(passages.find(suffix))
        for place, agreed in zip(places, suffix.match_lengths(passages.tokens, places), strict=True):
            found = [*query[40 - agreed :], *array("I", passages.following(place, 5))]
            assert any(_contains(entry, found) for entry in held)
            num_checked += 1
    assert num_checked > 300


def _continuation(number: int, completion: list[int]) -> Continuation:
    return Continuation((number.to_bytes(8, "little"),), array("I", [1, *completion]), 1)


def _contains(whole: list[int], part: list[int]) -> bool:
    return any(whole[at : at + len(part)] == part for at in range(len(whole) - len(part) + 1))


def test_salts_separate_completions_but_share_the_tenants_quota() -> None:
    drafter = ContinuationDrafter(CompletionHistory(tokens_per_tenant=1000, max_tenants=2))
    exchange = text(50, 1), text(90, 2)
    written(drafter, *exchange, tenant="other")
    assert [written(drafter, *exchange, cache_salt=salt) for salt in ("x", "", "y") * 2] == [90] * 3 + [10] * 3
    assert {written(drafter, *exchange, cache_salt=str(number)) for number in range(12)} == {90}
    assert [written(drafter, *exchange, cache_salt=salt) for salt in ("x", "", "")] == [90, 90, 10]
    assert written(drafter, *exchange, tenant="other") == 10


@pytest.mark.parametrize(("own", "other"), [("x", "y"), ("", "y"), ("x", "")])
def test_a_session_does_not_run_on_into_the_completion_of_another_salt(own: str, other: str) -> None:
    drafter = ContinuationDrafter(CompletionHistory())
    written(drafter, text(50, 1), text(90, 2), cache_salt=own)
    written(drafter, [7], text(90, 3), cache_salt=other)
    assert written(drafter, text(50, 1), [*text(90, 2), 5, 7, *text(90, 3)], cache_salt=own) == 10 + 92
