"""One translated draft in progress: the engine steps through draft tokens, and the proposal has target tokens."""

from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor

from paceline.common.types.messages import Proposal
from paceline.drafters.model_drafts import ModelDraft
from paceline.drafters.translation.choice import Chooser, Logits, Option, as_options, healing_options, likeliest_options
from paceline.drafters.translation.fragments import FragmentRates
from paceline.drafters.translation.output import Decision, TargetTokens
from paceline.drafters.translation.spelling import MAX_PARTIAL_BYTES
from paceline.drafters.translation.translator import UNTRANSLATABLE, Translator
from paceline.engine.interface import MAX_RUNNERS_UP, Slice, SliceResult

_LOWEST_LOGIT = -1e9  # finite, so that a change to it is a number
_LIKELY_FRAGMENT = 0.15  # the probability from which a draft of full length may take another step


@dataclass(kw_only=True)
class TranslatedDraft(ModelDraft):
    """``sequence`` and ``computed`` hold the draft model's tokens. Everything else counts the target's."""

    translator: Translator
    chooser: Chooser
    output: TargetTokens
    fragments: FragmentRates
    remainder: bytes  # committed text that the draft model has yet to spell; see DraftContext
    max_len: int  # reserved positions

    @property
    def active(self) -> bool:
        missing = self.max_tokens - len(self.output.tokens)
        return not self.stopped and self.max_steps > 0 and (missing > 0 or (missing == 0 and self._may_lengthen))

    @property
    def max_steps(self) -> int:
        return self.max_len - self.sequence.start - len(self.sequence.pending)

    @property
    def needs_full_sampler(self) -> bool:
        return False

    @property
    def num_runners_up(self) -> int:
        """The engine's own ranking is of use only while every token is allowed."""
        return 0 if self.remainder or self.state.logits_processor else MAX_RUNNERS_UP

    @property
    def needs_all_logits(self) -> bool:
        return not self.num_runners_up

    @property
    def fragment_probability(self) -> float:
        is_open = not self.stopped and 0 < len(self.drafts) == len(self.output.tokens)
        return self.fragments.probability(self.drafts[-1]) if is_open else 0.0

    @property
    def _may_lengthen(self) -> bool:
        if self.fragment_probability >= _LIKELY_FRAGMENT:
            return True
        # In any language, tokenizers differ in how they group digits, punctuation and white space.
        return bool(self.output.text) and not self.output.text[-1:].isalpha()

    def next_slice(self, rows: int) -> Slice:
        piece = super().next_slice(rows)
        return replace(piece, logits_processors=(), confidence=False, logits=bool(piece.samples))

    def apply_result(self, step_slice: Slice, result: SliceResult) -> None:
        super().apply_result(step_slice, replace(result, samples=()))
        if result.logits is not None and not self.stopped:
            self._choose(self._options(result.logits))

    def apply_fast_step(self) -> None:
        sequence = self.sequence
        assert sequence.logits is not None
        if sequence.num_runners_up:
            self._choose(as_options(self.translator, ((sequence.sampled, 1.0), *sequence.runners_up)))
        else:
            self._choose(self._options(sequence.logits))

    def append_forced(self) -> None:
        processor = self.state.logits_processor
        if processor is not None and self.active and (forced := processor.forced(self.output.tokens)):
            self.sequence.pending += self.translator.draft.encode(self.remainder + self.translator.draft_text(forced))
            self.remainder = b""
            self._extend(self.translator.target.spell(forced))

    def proposal(self, drafter: str, model_id: str) -> Proposal:
        self.distributions = list(self.state.session.one_hot(self.drafts))
        return super().proposal(drafter, model_id)

    def _options(self, raw_logits: Tensor) -> list[Option]:
        logits = raw_logits.cpu().float().numpy()[: len(self.translator.output_pieces)]
        if self.remainder:
            return healing_options(self.translator, logits, self.remainder)
        return likeliest_options(self.translator, self._processed(logits))

    def _choose(self, options: list[Option]) -> None:
        if not options:
            self.stopped = True
            return
        token, text, decisions = self.chooser.choose(options, self.output)
        self.sequence.pending.append(token)
        self.stopped = not text and not self.remainder  # a special token that the target lacks
        self.remainder = self.remainder[len(self.translator.draft.pieces[token]) :]
        self._extend(text, *decisions)
        self.append_forced()

    def _processed(self, logits: Logits) -> Logits:
        """Mask and penalise each draft token as the request does its first target token."""
        processor = self.state.logits_processor
        if processor is None:
            return logits
        first = self.translator.first_target_index[: len(logits)]
        # A repetition penalty scales with the logit, so each target token takes that of its likeliest draft token.
        # The extra slot at the end is where UNTRANSLATABLE points.
        likeliest = np.full(len(self.translator.target.pieces) + 1, _LOWEST_LOGIT, dtype=np.float32)
        np.maximum.at(likeliest, first, logits)
        projected = torch.from_numpy(likeliest[:UNTRANSLATABLE])
        changes = np.empty_like(likeliest)
        changes[:UNTRANSLATABLE] = (processor.apply(projected, self.output.tokens) - projected).numpy()
        changes[UNTRANSLATABLE] = 0.0 if processor.params.grammar is None else -np.inf
        processed: Logits = logits + changes[first]
        return processed

    def _extend(self, text: bytes, *decisions: Decision) -> None:
        output, length = self.output, self.state.length
        num_kept = output.extend(text, *decisions)
        if num_kept < len(self.drafts):
            del self.drafts[num_kept:]
            length.retract(num_kept)
        for index in range(len(self.drafts), min(len(output.tokens), self.max_tokens)):
            token = output.tokens[index]
            self.drafts.append(token)
            length.add(token, output.confidence(index))
            if token in self.ends:
                self.stopped = True
                break
        self.stopped |= output.num_unspelled_bytes > MAX_PARTIAL_BYTES
