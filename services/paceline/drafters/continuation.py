"""The continuation drafter: what was answered before to the same question, or to one like it.

A session begins at the answer to the longest beginning its prompt shares with an earlier one, and follows that answer
as long as they agree. Where it leaves it, it goes on wherever the last tokens came before in any answer of the tenant,
or near the place it left: a name was exchanged, and the text around it is the same. Text that was never written before
finds a few of its tokens everywhere, so as many tokens are drafted as agree before them, and more only on **credit**:
tokens that agreed while it followed.

Answers are learnt when their session ends, prompts never: whoever drafts with n-grams finds those anyway, and every
turn of a long chat would hold all turns before it again. So what a session costs here follows from its answer alone.

**Rejection mode** takes a draft to know nothing of the noise it is judged by (DESIGN.md, section 3). An answer does, if
it was drawn under the same seed. So a session that rejects gets no drafts while an answer with its own noise is held,
and only answers that no draft had a part in are learnt: neither those of rejection mode nor relaxed ones.
"""

from __future__ import annotations

import threading
import time
from array import array
from collections import OrderedDict
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from paceline.cache.continuations import TAIL_TOKENS, Continuation, Whose, contexts_of, noise_of
from paceline.drafters.interface import Ask, DraftSession, Lookup
from paceline.drafters.passages import GRAM, Passages
from paceline.nouns.messages import Proposal, SparseDistribution
from paceline.nouns.params import SamplingParams

NAME = "continuation"
TENANT_TOKENS = 262_144
TENANTS = 32
TTL_S = 86_400.0
LEAST_TOKENS = 8  # of an answer worth keeping
SURE = 16  # tokens that agree where a session follows an answer, so that no other is looked for
MOST_CREDIT = 32
STRAY_DRAFTS = 3  # where hardly anything agrees just now


class Others(Protocol):
    """Other workers' memories. Any thread may call; nothing blocks, and whatever fails is not said."""

    def tell(self, whose: Whose, answer: Continuation) -> None:
        """An answer was learnt here."""
        ...

    def seek(self, whose: Whose, contexts: tuple[bytes, ...], take: Callable[[Continuation], object]) -> None:
        """Have ``take`` called, in any thread, with an answer to the longest of these contexts that they know."""
        ...


class AnswerHistory:
    """The answers of all tenants, each to itself. Any thread may use it.

    Args:
        tokens: held for each tenant.
        tenants: held at once; the one heard of least recently is forgotten first.
        ttl_s: for which an answer is held.
        without: tenants whose answers are neither kept nor drafted from.
        others: those of other workers; None if there are none.
        clock: monotonic seconds.
    """

    def __init__(
        self,
        *,
        tokens: int = TENANT_TOKENS,
        tenants: int = TENANTS,
        ttl_s: float = TTL_S,
        without: Collection[str] = (),
        others: Others | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._tokens, self._most, self._ttl_s, self._without = tokens, tenants, ttl_s, frozenset(without)
        self._others, self._clock = others, clock
        self._tenants: OrderedDict[str, Passages] = OrderedDict()  # least recently heard of first
        self._lock = threading.Lock()  # for whoever writes

    def of(self, tenant: str) -> Passages | None:
        """A tenant's answers, without those that have expired; None if it wants none kept."""
        with self._lock:
            return self._of(tenant)

    def learn(self, whose: Whose, answer: Continuation) -> None:
        """Keep an answer, and tell others if it is new."""
        if self._keep(whose.tenant, answer) and self._others is not None:
            self._others.tell(whose, answer)

    def seek(self, whose: Whose, contexts: tuple[bytes, ...]) -> None:
        """Keep what others answered to a prompt, or to what it begins with, as soon as it comes."""
        if self._others is not None:
            self._others.seek(whose, contexts, partial(self._keep, whose.tenant))

    def _keep(self, tenant: str, answer: Continuation) -> bool:
        with self._lock:
            passages = self._of(tenant)
            return passages is not None and passages.keep(answer, self._clock())

    def _of(self, tenant: str) -> Passages | None:
        if tenant in self._without:
            return None
        passages = self._tenants.get(tenant)
        if passages is None:
            passages = self._tenants[tenant] = Passages(self._tokens)
            if len(self._tenants) > self._most:
                self._tenants.popitem(last=False)
        self._tenants.move_to_end(tenant)
        for each in self._tenants.values():  # nobody else may come to forget those of a tenant who has left
            each.forget(self._clock() - self._ttl_s)
        return passages


@dataclass(slots=True)
class _Following:
    """A session, and the answer it follows: ``place`` is where that stood when the text had ``length`` tokens."""

    session: DraftSession
    contexts: tuple[bytes, ...]
    passages: Passages
    place: int
    length: int
    credit: int  # tokens it may write without agreeing before it follows no longer

    def knows_noise(self) -> bool:
        """Whether an answer is held that was drawn with the noise that this session's drafts are judged by."""
        return self.session.sampling.rejects and self.passages.drawn_with(_noise(self.session))

    def look_up(self, length: int, count: int) -> tuple[tuple[int, ...], int]:
        """At most ``count`` tokens after the first ``length``, and how many before them are the same."""
        text, passages, new = self.session.tokens, self.passages, length - self.length
        place = self.place + new if self.place else 0
        same = passages.agreement(text, length, place)
        self.credit = min(MOST_CREDIT, self.credit + min(same, new)) if same else max(0, self.credit - new)
        if same < SURE:
            other, more = passages.find(text, length)
            if more > max(same, self.credit // 4):  # the better it followed, the more another must agree
                place, same = other, more
        trusted = same + self.credit
        if same < GRAM:
            trusted = min(self.credit, STRAY_DRAFTS)
            place = passages.near(place, text[length - 1]) if trusted and place else 0
            if not passages.agreement(text, length, place):  # within a name or a number, which may well go on
                trusted = 0
        self.place, self.length = place, length
        return passages.after(place, min(count, trusted)), same


class ContinuationDrafter:
    """Drafts from a memory, and adds to it what its sessions were answered."""

    name = NAME
    model_id = NAME
    needs_features = False

    def __init__(self, memory: AnswerHistory) -> None:
        self.memory = memory
        self._sessions: dict[str, _Following | None] = {}  # None: it has opted out

    def open(self, session: DraftSession) -> None:
        self.close(session.session_id)
        passages = self.memory.of(session.tenant) if session.continuations else None
        following = None
        if passages is not None:
            contexts = contexts_of(session.tokens[: session.prompt_len])
            place = passages.answer_to(contexts)
            credit = MOST_CREDIT if place else 0
            if not passages.answer_to(contexts[:1]):
                self.memory.seek(Whose(session.tenant, session.tokenizer), contexts)
            following = _Following(session, contexts, passages, place, session.prompt_len, credit)
        self._sessions[session.session_id] = following

    def close(self, session_id: str) -> None:
        following = self._sessions.pop(session_id, None)
        if following is None:
            return
        session = following.session
        tokens, prompt_len, sampling = session.tokens, session.prompt_len, session.sampling
        if len(tokens) - prompt_len >= LEAST_TOKENS and _undrafted(sampling):
            start = min(prompt_len, TAIL_TOKENS)
            answer = array("I", tokens[prompt_len - start :])
            whose = Whose(session.tenant, session.tokenizer)
            self.memory.learn(whose, Continuation(following.contexts, answer, start, _noise(session)))

    def propose(self, asks: Sequence[Ask]) -> list[Proposal]:
        return [found.proposal for found in self.look_up(asks)]

    def look_up(self, asks: Sequence[Ask]) -> list[Lookup]:
        """See LookupDrafter."""
        return [self._look_up(self._sessions[ask.session_id], ask) for ask in asks]

    def _look_up(self, following: _Following | None, ask: Ask) -> Lookup:
        draft: tuple[int, ...] = ()
        matched, rejects = 0, following is not None and following.session.sampling.rejects
        if following is not None and not following.knows_noise():
            draft, matched = following.look_up(ask.base_len, ask.max_tokens)
            if following.knows_noise():  # it was learnt meanwhile, in another thread
                draft, matched = (), 0
        certain = tuple(SparseDistribution((token,), (1.0,)) for token in draft) if rejects else ()
        return Lookup(Proposal(draft, self.name, self.model_id, distributions=certain), matched)


def _undrafted(sampling: SamplingParams) -> bool:
    """Whether an answer is the target's own, whatever was drafted."""
    return not sampling.rejects and sampling.relaxed_acceptance is None


def _noise(session: DraftSession) -> bytes:
    return b"" if session.sampling.greedy else noise_of(session.sampling.seed, session.choice)
