"""Samples draft tokens left to right, because each step's logits depend on the previous token.

Sampling matches the target's: it uses the request's parameters and the position's noise, over the target's token ids.
Tokens outside the draft vocabulary have probability zero.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor

from paceline.common.types.messages import SparseDistribution
from paceline.drafters.hidden.backend import BlockRequest, DraftSteps
from paceline.drafters.hidden.step_sampler import StepSampler
from paceline.drafters.interface import DraftSession
from paceline.engine.sampling import batch_sampler
from paceline.engine.sampling.logits_processors import LogitsProcessor
from paceline.engine.sampling.sampler import NO_TOKEN, FastSampler, Row
from paceline.engine.transfer import index_tensor


@dataclass(slots=True)
class DraftInProgress:
    session: DraftSession
    base_len: int
    max_tokens: int
    stop_tokens: frozenset[int]
    logits_processor: LogitsProcessor | None  # in its state after the first base_len tokens
    drafts: list[int] = field(default_factory=list)
    distributions: list[SparseDistribution] = field(default_factory=list)  # one per token, in rejection mode
    blocked: bool = False  # the request's constraints exclude the whole draft vocabulary

    @property
    def needs_token(self) -> bool:
        if self.blocked or len(self.drafts) >= self.max_tokens:
            return False
        return not self.drafts or self.drafts[-1] not in self.stop_tokens

    @property
    def needs_full_sampler(self) -> bool:
        return self.logits_processor is not None or self.session.sampling.rejects

    @property
    def previous(self) -> int:
        """The token that precedes the next draft token."""
        return self.drafts[-1] if self.drafts else self.session.tokens[self.base_len - 1]

    def request(self) -> BlockRequest:
        session = self.session
        return BlockRequest(session.session_id, self.previous, self.base_len - 1, session.tokens, self.sampler_row)

    def sampler_row(self) -> Row:
        session = self.session
        position = self.base_len + len(self.drafts) - session.prompt_len
        processing = self.logits_processor.row(self.drafts) if self.logits_processor else None
        return Row(session.sampling, position, session.choice, processing, proposes=session.sampling.rejects)

    def forced_token(self) -> int | None:
        """Return the token that the grammar forces. Rejection mode must sample it, to send its distribution."""
        if self.logits_processor is None or self.session.sampling.rejects:
            return None
        return next(iter(self.logits_processor.forced(self.drafts)), None)

    def add_token(self, token: int, distribution: SparseDistribution | None = None) -> None:
        if token == NO_TOKEN:
            self.blocked = True
            return
        self.drafts.append(token)
        if distribution is not None:
            self.distributions.append(distribution)


OnToken = Callable[[DraftInProgress, float], None]
"""Receives a draft and the confidence of its newest token. It may lower ``max_tokens`` to end the draft."""


class DraftSampler:
    """``target_ids`` [Vd] is the draft vocabulary, on the device of the logits."""

    def __init__(
        self,
        target_ids: Tensor,
        vocab_size: int,
        fast_sampler: FastSampler | None = None,
        step_sampler: StepSampler | None = None,
    ) -> None:
        self._target_ids = target_ids
        self._vocab_size = vocab_size
        self._fast_sampler = fast_sampler
        self._step_sampler = step_sampler
        self._logits_buffer = torch.empty(0, vocab_size)

    def sample_drafts(
        self, drafting: DraftSteps, batch: Sequence[DraftInProgress], on_token: OnToken | None = None
    ) -> list[tuple[float, ...]]:
        """Complete one draft per session. Return their confidences, which are empty without a confidence head.

        ``on_token`` needs a drafting that knows each confidence at once. A round that stays on a GPU never calls it.
        """
        if self._step_sampler is not None and not any(draft.needs_full_sampler for draft in batch):
            return self._sample_on_device(self._step_sampler, drafting, batch)
        device = self._target_ids.device
        previous_by_step: list[list[int]] = []
        for step in range(drafting.steps):
            active = [index for index, draft in enumerate(batch) if draft.needs_token]
            if not active:
                break
            previous_by_step.append([draft.previous for draft in batch])
            previous = torch.tensor([previous_by_step[-1][index] for index in active], device=device)
            self._sample_step(drafting.logits(step, previous, active), [batch[index] for index in active])
            if on_token is not None:
                so_far = drafting.confidence(torch.tensor(previous_by_step, device=device))
                assert so_far is not None
                for index in (index for index in active if not batch[index].blocked):
                    on_token(batch[index], float(so_far[step, index]))
        confidences = drafting.confidence(torch.tensor(previous_by_step, device=device)) if previous_by_step else None
        return [()] * len(batch) if confidences is None else [tuple(column) for column in confidences.T.tolist()]

    def _sample_on_device(
        self, sampler: StepSampler, drafting: DraftSteps, batch: Sequence[DraftInProgress]
    ) -> list[tuple[float, ...]]:
        """Run every step for every session, copy the results to the host once, and cut the drafts there.

        Raises:
            FloatingPointError: some logits were not finite.
        """
        sample = sampler.begin([draft.sampler_row() for draft in batch])
        tokens = [index_tensor([draft.previous for draft in batch], self._target_ids.device)]
        for step in range(min(drafting.steps, max(draft.max_tokens for draft in batch))):
            # A failed row's negative token must not reach an embedding: on CUDA that would end the process.
            tokens.append(sample(step, drafting.logits(step, tokens[-1].clamp(min=0), range(len(batch)))))
        by_step = torch.stack(tokens)
        estimates = drafting.confidence(by_step[:-1].clamp(min=0))
        outputs = by_step[1:].double() if estimates is None else torch.cat((by_step[1:].double(), estimates.double()))
        steps, columns = len(tokens) - 1, outputs.T.tolist()
        for draft, column in zip(batch, columns, strict=True):
            if min(column[:steps]) < 0:
                raise FloatingPointError("the logits are not finite")
            for token in column[:steps]:
                if draft.needs_token:
                    draft.add_token(int(token))
        return [tuple(column[steps:]) for column in columns]

    def _sample_step(self, logits: Tensor, batch: Sequence[DraftInProgress]) -> None:
        is_greedy = all(draft.logits_processor is None and draft.session.sampling.greedy for draft in batch)
        has_faster_argmax = self._fast_sampler is not None and len(self._target_ids) == self._vocab_size
        if is_greedy and not has_faster_argmax:
            for draft, token in zip(batch, self._target_ids[logits.argmax(-1)].tolist(), strict=True):
                draft.add_token(token)
            return
        logits = self._to_target_vocab(logits)
        sampled = batch_sampler.draw(logits, [draft.sampler_row() for draft in batch], self._fast_sampler)
        for draft, token, distribution in zip(batch, sampled.tokens, sampled.distributions, strict=True):
            forced = draft.forced_token()
            draft.add_token(token if forced is None else forced, distribution)

    def _to_target_vocab(self, logits: Tensor) -> Tensor:
        """[N, Vd] -> [N, V], with -inf outside the draft vocabulary."""
        if len(self._target_ids) == self._vocab_size:
            return logits
        if len(self._logits_buffer) < len(logits) or self._logits_buffer.dtype != logits.dtype:
            self._logits_buffer = logits.new_full((len(logits), self._vocab_size), -torch.inf)
        full_logits = self._logits_buffer[: len(logits)]
        full_logits[:, self._target_ids] = logits
        return full_logits
