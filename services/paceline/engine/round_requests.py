"""A round engine's requests: their text, how far they may run, their drafts and their masks."""

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import NamedTuple

from paceline.common.runtime.threads.failure_isolation import as_error
from paceline.common.types.draft_tree import FRACTIONS
from paceline.engine.interface import EngineInfo
from paceline.engine.round_engine import BatchUpdate, ChosenDrafts, Grant, NewRequest
from paceline.engine.sampling.logits_processors import GrammarState, LogitsProcessor, make_logits_processor
from paceline.engine.sampling.sampler import NO_TOKEN
from paceline.speculation.draft_buffer import Chain, DraftBuffer
from paceline.speculation.head import HeadAcceptance, shared_acceptance

# Starts to compile a request's grammar, and to advance it past the committed output.
CompileGrammar = Callable[[NewRequest], Future[GrammarState]]


class NextDrafts(NamedTuple):
    tokens: tuple[int, ...] = ()
    confidence: Sequence[float] = ()  # if they may be trimmed
    chosen: ChosenDrafts | None = None  # None if they are the grant's


NO_DRAFTS = NextDrafts()


def chosen_from(chain: Chain, tokens: tuple[int, ...], confidences: bytes) -> ChosenDrafts:
    return ChosenDrafts(tokens, confidences, chain.row.tree_id, chain.row.proposer)


class RoundRequest:
    """``tokens`` has every output that has been read from the device, so it may be ahead of the verifier's text."""

    def __init__(self, source: NewRequest, info: EngineInfo) -> None:
        self.source = source
        self.request_id = source.request_id
        self.tokens = list(source.tokens)
        self.max_len = min(source.prompt_len + source.sampling.max_tokens, info.context_length)
        self.buffer = DraftBuffer(max_drafts=source.max_draft_tokens, vocab_size=info.vocab_size)
        self.grant = Grant(source.request_id, 0)
        self.num_outputs = 0
        self.masks: LogitsProcessor | None = None  # while it can exclude a token
        self.end_tokens = source.sampling.ends(info.eos_token_ids) | {NO_TOKEN}

    def next_drafts(self) -> NextDrafts:
        """Take the drafts that follow ``tokens`` from the grant, or else from the tree, or else from the grammar."""
        grant = self.grant
        if grant.drafts and grant.position == len(self.tokens):
            return NextDrafts(grant.drafts, grant.confidence)
        limit = min(self.source.max_draft_tokens, self.max_len - len(self.tokens) - 1)
        chain = self.buffer.chain(self.tokens, (), limit)
        drafts = chain.drafts
        if drafts and self.masks is not None:
            drafts = drafts[: self.masks.num_valid_tokens(drafts)]
        if drafts:
            confidence = [FRACTIONS[value] for value in chain.confidences]
            return NextDrafts(drafts, confidence, chosen_from(chain, drafts, chain.confidences))
        if self.masks is not None and (forced := tuple(self.masks.forced(())[:limit])):
            certain = (1.0,) * len(forced)
            if self.buffer.head is None or not self.buffer.head.beats(certain):
                return NextDrafts(forced, certain, ChosenDrafts(forced, from_grammar=True))
        return NO_DRAFTS


class RoundRequests[RequestT: RoundRequest]:
    """Applies a verifier's updates. ``forget`` frees what the engine holds for a request that was closed or failed."""

    def __init__(
        self,
        kind: type[RequestT],
        info: EngineInfo,
        compile_grammar: CompileGrammar,
        forget: Callable[[RequestT], None],
    ) -> None:
        self.by_id: dict[int, RequestT] = {}
        self.runnable: dict[RequestT, None] = {}  # their grants allow another output
        self._kind = kind
        self._info = info
        self._compile_grammar = compile_grammar
        self._forget = forget
        self._compiling: dict[RequestT, Future[GrammarState]] = {}
        self._failures: dict[int, str] = {}
        self._head_acceptance = shared_acceptance()

    @property
    def has_work(self) -> bool:
        return bool(self.runnable or self._compiling or self._failures)

    def update(self, update: BatchUpdate) -> None:
        for request_id in update.closed:
            if (request := self.by_id.get(request_id)) is not None:
                self._remove(request)
        for source in update.added:
            self._add(source)
        for grant in update.grants:
            if (request := self.by_id.get(grant.request_id)) is not None:
                self._grant(request, grant)
        for request_id, rows in update.trees:
            if (request := self.by_id.get(request_id)) is not None:
                request.buffer.replace_rows(rows)

    def admit_compiled(self) -> None:
        """Let the requests run whose grammars have been compiled."""
        for request in [request for request, job in self._compiling.items() if job.done()]:
            try:
                self._set_masks(request, self._compiling.pop(request).result())
                self._grant(request, request.grant)
            except BaseException as error:  # noqa: BLE001  # it fails only this request
                self.fail(request, error)

    def commit(self, request: RequestT, tokens: tuple[int, ...]) -> None:
        """Record an output. A request stops where its text ends, instead of running until the verifier closes it."""
        request.tokens += tokens
        request.num_outputs += 1
        if not request.end_tokens.isdisjoint(tokens):
            request.max_len = 0
        if request.num_outputs >= request.grant.max_outputs or len(request.tokens) >= request.max_len:
            self.runnable.pop(request, None)
        if request.masks is not None and request.max_len:
            try:
                request.masks.commit(tokens)
            except BaseException as error:  # noqa: BLE001  # a grammar error fails only this request
                self.fail(request, error)
            else:
                request.masks = request.masks if request.masks.has_masks else None

    def fail(self, request: RequestT, error: BaseException) -> None:
        self._failures[request.request_id] = repr(as_error(error))
        self._remove(request)

    def take_failures(self) -> dict[int, str]:
        failures, self._failures = self._failures, {}
        return failures

    def _add(self, source: NewRequest) -> None:
        request = self.by_id[source.request_id] = self._kind(source, self._info)
        try:
            if source.sampling.grammar is None:
                self._set_masks(request, None)
            else:
                self._compiling[request] = self._compile_grammar(source)
        except Exception as error:  # noqa: BLE001  # it fails only this request
            self.fail(request, error)

    def _set_masks(self, request: RequestT, grammar: GrammarState | None) -> None:
        source = request.source
        processor = make_logits_processor(
            source.sampling,
            request.tokens,
            prompt_len=source.prompt_len,
            vocab_size=self._info.vocab_size,
            eos=self._info.eos_token_ids,
            grammar=grammar,
        )
        request.masks = processor if processor is not None and processor.has_masks else None

    def _grant(self, request: RequestT, grant: Grant) -> None:
        request.grant = grant
        if not grant.max_head_drafts:
            request.buffer.head = None
        elif request.buffer.head is None:
            request.buffer.head = HeadAcceptance(self._head_acceptance)
        may_run = request.num_outputs < grant.max_outputs and len(request.tokens) < request.max_len
        if may_run and request not in self._compiling:
            self.runnable[request] = None
        else:
            self.runnable.pop(request, None)

    def _remove(self, request: RequestT) -> None:
        self.by_id.pop(request.request_id, None)
        self.runnable.pop(request, None)
        if (job := self._compiling.pop(request, None)) is not None:
            job.cancel()
        self._forget(request)
