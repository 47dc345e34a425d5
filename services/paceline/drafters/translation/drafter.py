"""The model drafter for a draft model with another tokenizer.

Sessions, requests and proposals hold target tokens, so nothing outside this package knows of the translation. Each
token is chosen on the host, so this drafter does not loop on a device, and drafts ahead without branches.
"""

from collections.abc import Collection

from paceline.common.types.params import SamplingParams
from paceline.drafters.interface import DraftSession
from paceline.drafters.logits_processing import DraftProcessors
from paceline.drafters.model import ModelDrafter
from paceline.drafters.model_drafts import ModelDraft, ModelSession
from paceline.drafters.translation.choice import Chooser
from paceline.drafters.translation.context import DraftContext
from paceline.drafters.translation.draft import TranslatedDraft
from paceline.drafters.translation.output import TargetTokens
from paceline.drafters.translation.translator import Translator
from paceline.drafters.window import Window
from paceline.engine.grammar import Grammars
from paceline.engine.interface import DraftSequence, PagedEngine

MAX_STEPS_PER_TOKEN = 3  # on average over a draft, as for three digits or the bytes of a Chinese character
_SPARE_STEPS = 4  # to heal the context, and to see whether the last token is complete
_DRAFT_POSITIONS = 64  # of the model's context, kept free of text
_UNSAMPLED = SamplingParams(temperature=0.0)  # the engine's own sample is ignored, so it takes the cheapest


class TranslatingDrafter(ModelDrafter):
    """Drafts for the target of ``translator``. ``grammars`` must be for the target's tokenizer."""

    _may_branch = False

    def __init__(
        self,
        engine: PagedEngine,
        translator: Translator,
        *,
        grammars: Grammars | None = None,
        step_tokens: int | None = None,
        window_tokens: int = 0,
    ) -> None:
        super().__init__(engine, step_tokens=step_tokens)
        self._loop = None
        self._translator = translator
        target = translator.target
        self._processors = DraftProcessors(vocab_size=len(target.pieces), eos=target.eos, grammars=grammars)
        self._max_len = min(self._info.context_length, self._info.kv_tokens)
        self._window = Window(window_tokens, max(self._max_len - _DRAFT_POSITIONS, self._max_len // 2))
        self._contexts: dict[str, DraftContext] = {}

    def open(self, session: DraftSession) -> None:
        super().open(session)
        self._contexts[session.session_id] = DraftContext(self._translator, session, self._window.max_len)

    def close(self, session_id: str) -> None:
        super().close(session_id)
        self._contexts.pop(session_id, None)

    def _prepare(
        self, state: ModelSession, base_len: int, max_tokens: int, *, protected: Collection[str]
    ) -> ModelDraft | None:
        session, context = state.session, self._contexts[state.session.session_id]
        if state.error is not None:
            return None
        try:
            context.update(base_len)
        except Exception as error:  # noqa: BLE001  # tokenizers raise nothing more specific
            state.error = error
            self._warn("cannot translate the text of session %s: %r", session.session_id, error, cause=error)
            return None
        cut = self._window.cut(context.session.prompt_len, len(context.session.tokens))
        view = cut.view(context.session)
        tokens = view.tokens
        max_len = min(self._max_len, len(tokens) + MAX_STEPS_PER_TOKEN * max_tokens + _SPARE_STEPS)
        if not tokens:
            return None
        computed = self._cache.prepare(view, len(tokens), max_len, protected, cut.num_kept(context.num_final))
        if computed is None or max(pending := tokens[len(computed) :]) >= self._info.vocab_size:
            return None
        return TranslatedDraft(
            state,
            DraftSequence(session.session_id, _UNSAMPLED, 0, 0, len(computed), pending),
            computed,
            max_tokens,
            session.sampling.ends(self._translator.target.eos),
            translator=self._translator,
            chooser=Chooser(self._translator, session, base_len),
            output=TargetTokens(self._translator.target),
            fragments=context.fragments,
            remainder=context.remainder,
            max_len=max_len,
        )
