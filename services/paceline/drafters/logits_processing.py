"""Applies a request's logit processing to drafts. Drafts match the target's samples only if both apply it."""

from collections.abc import Sequence

from paceline.common.types.errors import InvalidRequest
from paceline.common.types.params import SamplingParams
from paceline.drafters.interface import DraftSession
from paceline.engine.grammar import Grammars
from paceline.engine.sampling.logits_processors import GrammarState, LogitsProcessor, make_logits_processor


class DraftProcessors:
    """Builds the logit processing state for one drafter's sessions.

    Args:
        vocab_size: the target's vocabulary size.
        eos: the target's end-of-sequence tokens.
        grammars: the grammar compiler. Without one, drafts are unconstrained.
    """

    def __init__(self, *, vocab_size: int, eos: Sequence[int], grammars: Grammars | None = None) -> None:
        self._vocab_size = vocab_size
        self._eos = tuple(eos)
        self._grammars = grammars

    def ends(self, sampling: SamplingParams) -> frozenset[int]:
        """Return the tokens after which drafting stops.

        There are none in rejection mode: a shorter draft arrives sooner, and whether a draft meets its deadline must
        not depend on the tokens drawn.
        """
        return frozenset() if sampling.rejects else sampling.ends(self._eos)

    def at(self, session: DraftSession, previous: LogitsProcessor | None, base_len: int) -> LogitsProcessor | None:
        """Return a session's state after ``base_len`` tokens, or None if its options need none.

        The ``previous`` state is advanced in place if possible.
        """
        if previous is not None and previous.length <= base_len:
            previous.commit(session.tokens[previous.length : base_len])
            return previous
        tokens = session.tokens[:base_len]
        return make_logits_processor(
            session.sampling,
            tokens,
            prompt_len=session.prompt_len,
            vocab_size=self._vocab_size,
            eos=self._eos,
            grammar=self._grammar(session, tokens),
        )

    def _grammar(self, session: DraftSession, tokens: Sequence[int]) -> GrammarState | None:
        """Return the grammar state. On an error, draft unconstrained and leave reporting it to the target."""
        grammar = session.sampling.grammar
        if grammar is None or self._grammars is None:
            return None
        try:
            if (compiled := session.grammar) is None:
                return self._grammars.state(grammar, tokens[session.prompt_len :])
            state = compiled.state.result()  # a failure is kept, so that it is not repeated in every round
        except InvalidRequest:
            return None
        session.grammar = None
        state.commit(tokens[compiled.num_tokens :])
        return state
