"""The host's copy of a request's tokens, and the messages that keep a draft worker's copy in step with it."""

import uuid
from collections.abc import Sequence

from paceline.common.types.draft_tree import Commit
from paceline.common.types.messages import DraftTask, Fence, PrefixDigest, SessionOpen
from paceline.common.types.params import SamplingParams
from paceline.common.types.workers import Release, Side
from paceline.speculation.draft_buffer import DraftBuffer

# vLLM verifies K rows whatever the length of a draft, and the deadline bounds the drafting time, so both are priced as
# practically free. A price of 0 would mean a fixed K, for which a worker makes the round wait for the prompt's prefill.
TOKEN_US = 10**12


class PluginSession:
    """One request, from its admission until it finishes or is preempted. Each ``open`` starts a new lease.

    Args:
        tokens: the prompt, followed by the output so far if the request resumes after a preemption.
    """

    def __init__(self, request_id: str, tokens: Sequence[int], prompt_len: int, max_tokens: int) -> None:
        self.request_id = request_id
        self.session_id = f"v-{uuid.uuid4().hex}"  # clients can choose request ids, and workers are shared
        self.lease_epoch = 0
        self._tokens = list(tokens)
        self._digest = PrefixDigest(tokens)
        self._prompt_len = prompt_len
        # vLLM treats a draft as a one-hot distribution, for which the drafter's most likely token is the best choice.
        self._sampling = SamplingParams(temperature=0.0, max_tokens=max_tokens, ignore_eos=True)
        self._num_sent = 0
        self._round_id = 0

    @property
    def num_remaining_tokens(self) -> int:
        return self._prompt_len + self._sampling.max_tokens - len(self._tokens)

    def extend(self, tokens: Sequence[int]) -> None:
        """Append committed tokens. vLLM's model runner may overshoot ``max_tokens``, which a worker would reject."""
        tokens = tokens[: max(0, self.num_remaining_tokens)]
        self._tokens.extend(tokens)
        self._digest.extend(tokens)

    def open(self, router_id: str, drafter: str, tenant: str, tokenizer_fingerprint: str) -> SessionOpen:
        """Start a lease. Without a tenant, the session is its own tenant and shares nothing."""
        self.lease_epoch += 1
        self._num_sent = len(self._tokens)
        return SessionOpen(
            self.session_id,
            self.lease_epoch,
            router_id,
            tuple(self._tokens),
            self._prompt_len,
            self._sampling,
            tenant=tenant or self.session_id,
            drafter=drafter,
            continuations=bool(tenant),
            tokenizer_fingerprint=tokenizer_fingerprint,
        )

    def next_task(
        self, incarnation: str, max_draft_tokens: int, deadline_us: int, tree_interval_us: int = 0
    ) -> DraftTask:
        """The stream is ordered, and a worker keeps the tokens of a late round, so each task sends only new ones."""
        self._round_id += 1
        start, self._num_sent = self._num_sent, len(self._tokens)
        fence = Fence(
            self.session_id, incarnation, self.lease_epoch, self._round_id, self._num_sent, self._digest.value
        )
        appended = tuple(self._tokens[start:])
        return DraftTask(
            fence, appended, start, max_draft_tokens, deadline_us, TOKEN_US, tree_interval_us=tree_interval_us
        )

    def commit(self) -> Commit:
        """Return the tokens since the last task. The next task repeats them, since it may overtake them."""
        return Commit(self.session_id, self.lease_epoch, self._num_sent, self._tokens[self._num_sent :])

    def drafts_from(self, buffer: DraftBuffer) -> tuple[int, ...]:
        return buffer.chain(self._tokens).drafts

    def release(self, address: str) -> Release:
        """End the lease, with the tokens that no round has carried, for drafters that learn from completions."""
        unsent = tuple(self._tokens[self._num_sent :])
        return Release(Side.DRAFT, address, self.session_id, self.lease_epoch, unsent, self._num_sent)
