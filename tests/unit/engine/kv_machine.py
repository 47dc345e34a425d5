"""A state machine that opens, grows, rolls back, resumes and frees sessions, and checks the content of their pages.

Subclasses decide what a page stores: tokens here, a real model's KV entries in tests/models.
"""

from abc import abstractmethod
from dataclasses import dataclass

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule
from paceline.common.types.params import SamplingParams
from paceline.engine.interface import Slice, StepPlan
from paceline.engine.kv_cache.pages import BlockTable, KvRequest
from paceline.engine.kv_cache.sizes import PAGE

NAMES = tuple("abcde")
SESSION = st.sampled_from(NAMES)
SAMPLING = SamplingParams(temperature=0.0)
TRUNKS = tuple(tuple((7 * trunk + 3 * index) % 11 for index in range(4 * PAGE)) for trunk in range(2))


@dataclass
class Client:
    """A session's committed tokens; the first ``fed`` of them are in the KV cache."""

    tokens: tuple[int, ...]
    tenant: str
    fed: int
    max_len: int


class KvMachine(RuleBasedStateMachine):
    """Subclasses set ``table`` and implement the operations, which mirror those of Engine."""

    table: BlockTable

    def __init__(self) -> None:
        super().__init__()
        self.clients: dict[str, Client] = {}
        self.reused = 0

    @abstractmethod
    def admit(self, request: KvRequest) -> int | None: ...

    @abstractmethod
    def reserve(self, name: str, max_len: int) -> bool: ...

    @abstractmethod
    def feed(self, piece: Slice, whole: tuple[int, ...]) -> None:
        """Run a step. ``whole`` is the session's tokens up to the slice's end."""

    @abstractmethod
    def publish(self, name: str, tokens: tuple[int, ...], length: int) -> None: ...

    @abstractmethod
    def free(self, name: str, keep: bool) -> None: ...

    @abstractmethod
    def check_held(self, name: str, tokens: tuple[int, ...]) -> None:
        """Assert that the session's pages hold these tokens."""

    @rule(
        name=SESSION,
        trunk=st.sampled_from(TRUNKS),
        length=st.sampled_from([0, 3, PAGE, PAGE + 1, 2 * PAGE + 5, 4 * PAGE]),
        tail=st.lists(st.integers(0, 10), min_size=1, max_size=5),
        extra_len=st.integers(1, 2 * PAGE),
        who=st.sampled_from([("", True), ("", True), ("other", True), ("", False)]),
    )
    def open(
        self, name: str, trunk: tuple[int, ...], length: int, tail: list[int], *, extra_len: int, who: tuple[str, bool]
    ) -> None:
        """Open or replace a session. ``who`` is its tenant and whether it uses the prefix cache."""
        tokens, (tenant, share) = (*trunk[:length], *tail), who
        self.leave(name, keep=True)
        self.take(KvRequest(name, tokens, len(tokens) + extra_len, tenant, share=share))

    @rule(name=SESSION, back=st.integers(0, PAGE + 3), more=st.integers(0, PAGE))
    def reopen(self, name: str, back: int, more: int) -> None:
        """Resume a session from an earlier length, possibly with a larger reservation."""
        client = self.clients.get(name)
        if client is None:
            return
        tokens = client.tokens[: max(1, len(client.tokens) - back)]
        self.leave(name, keep=True)
        self.take(KvRequest(name, tokens, client.max_len + more, client.tenant, headroom=more))

    @rule(name=SESSION, more=st.integers(1, 3 * PAGE))
    def grow(self, name: str, more: int) -> None:
        client = self.clients.get(name)
        if client is not None and self.reserve(name, client.max_len + more):
            client.max_len += more

    def take(self, request: KvRequest) -> None:
        before = {name: list(self.table.session_pages(name).pages) for name in self.clients}
        reused = self.admit(request)
        if reused is None:
            assert before == {name: list(self.table.session_pages(name).pages) for name in self.clients}
            return
        assert reused % PAGE == 0
        assert reused < len(request.tokens)
        assert self.table.free_tokens >= request.headroom
        self.reused += reused
        self.clients[request.session_id] = Client(tuple(request.tokens), request.cache_scope, reused, request.max_len)

    @rule(
        name=SESSION,
        drafts=st.lists(st.integers(0, 10), max_size=6),
        accepted=st.integers(0, 6),
        chunk_size=st.sampled_from([3, PAGE, 5 * PAGE]),
    )
    def step(self, name: str, drafts: list[int], accepted: int, chunk_size: int) -> None:
        """Run a prefill chunk, or all remaining tokens plus drafts, some of which are accepted."""
        client = self.clients.get(name)
        if client is None or client.fed == client.max_len:
            return
        missing = client.tokens[client.fed :]
        caught_up = len(missing) <= chunk_size
        extra_len = client.max_len - len(client.tokens)
        offered = tuple(drafts[: max(0, extra_len - 1)]) if caught_up else ()
        fed = (*missing[:chunk_size], *offered)
        piece = Slice(name, client.fed, fed, len(offered) + 1 if caught_up else 0, SAMPLING, prompt_len=1)
        self.feed(piece, (*client.tokens[: client.fed], *fed))
        client.fed += len(missing[:chunk_size])
        if caught_up:
            good = offered[:accepted]
            client.fed += len(good)
            client.tokens = (*client.tokens, *good, (sum(client.tokens) + 1) % 11)[: client.max_len]
        self.publish(name, client.tokens, client.fed)

    @rule(name=SESSION, keep=st.sampled_from([True, True, False]))
    def leave(self, name: str, keep: bool) -> None:
        if name in self.clients:
            del self.clients[name]
            self.free(name, keep)

    @invariant()
    def sound(self) -> None:
        if not hasattr(self, "table"):
            return
        self.table.check_integrity()
        held = {page for name in self.clients for page in self.table.session_pages(name).pages}
        assert len(held) * PAGE <= self.table.tokens
        assert self.table.free_tokens == self.table.tokens - len(held) * PAGE
        for name, client in self.clients.items():
            assert self.table.session_pages(name).reserved >= client.max_len
            self.check_held(name, client.tokens[: client.fed])


def plan_of(piece: Slice) -> StepPlan:
    return StepPlan(0, (piece,))
