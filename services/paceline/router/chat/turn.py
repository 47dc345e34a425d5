"""Adapts one chat request to its model, and parses the output. Every frontend's chats go through it."""

import asyncio
import copy
import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import chain

from paceline.common.types.capabilities import GRAMMAR_PREFIX
from paceline.common.types.chat import ChatOptions, Delta, ParsedText, ReasoningEffort, ReasoningFormat
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.messages import Finish
from paceline.common.types.params import AnswerStops, GrammarKind, SamplingParams
from paceline.common.types.requests import Chunk, Completed, MessageBody, Request, StreamEvent, Toolbox, ToolResult
from paceline.router.chat.tool_plan import plan_tools
from paceline.router.rounds.sessions.session import SessionSpec
from paceline.text.answer_stops import is_for_answer
from paceline.text.chat import to_template_message
from paceline.text.chat_format import ChatFormat
from paceline.text.chat_output import ChatOutputParser, ChunkReader, OutputSpec
from paceline.text.codec import TextCodec
from paceline.text.efforts import nearest_effort
from paceline.text.messages import message_text
from paceline.text.prefill import Prefill, ReasoningPrefill
from paceline.text.reasoning import Block, ReasoningMarkers, thinking_variables
from paceline.text.reasoning_grammar import Budget, OutputGrammar

EFFORT_BUDGETS: Mapping[ReasoningEffort | None, int] = {"minimal": 512, "low": 2048, "medium": 8192}
"""Reasoning tokens by effort, for templates that have no such setting. Higher efforts are unlimited."""
_PROMPT_TAIL_TOKENS = 64  # enough for an empty reasoning block, at one byte per token
_REPLAY_BATCH_TOKENS = 1024  # parsed before yielding to the event loop
_NO_TOOLS = "[]"

MakeReader = Callable[[Sequence[int]], ChunkReader]  # takes the preceding tokens


class ChatTurn:
    """The handling of one request's tools and reasoning.

    Use ``request`` and ``reasoning_prefill`` to build the prompt, then call ``read_prompt``. Each choice gets a copy
    from ``for_choice`` to ``parse`` its events. The output of a request without ``ChatOptions`` is left alone.

    Raises:
        InvalidRequest: The model cannot follow the tool options.
    """

    def __init__(self, request: Request, chat_format: ChatFormat, default_format: ReasoningFormat = "separate") -> None:
        options = request.chat or ChatOptions()
        markers = chat_format.reasoning if request.chat else None
        self._budget, budget_field = _thinking_budget(options, chat_format)
        template_kwargs = _template_kwargs(request, self._budget, markers, chat_format.efforts)
        self.reasoning_prefill = ReasoningPrefill(markers) if markers and self._budget == 0 else None
        self._reasoning_parser = chat_format.reasoning_parser
        reasoning_format = options.reasoning_format or default_format
        if not _reasons_before_grammar(request, markers, reasoning_format):
            markers = None
        self._spec = OutputSpec(
            markers,
            reasoning_format,
            stop=request.sampling.stop,
            skip_special_tokens=request.sampling.skip_special_tokens is not False,
            include_stop=bool(request.sampling.include_stop_str_in_output),
            undeclared_calls=chat_format.undeclared_calls,
        )
        self.request = replace(request, template_kwargs=template_kwargs)
        self._grammar_field = request.grammar_field or _default_grammar_field(request) or budget_field
        self._has_own_grammar = request.sampling.grammar is not None
        self._prefix_field = GRAMMAR_PREFIX
        self._block: Block | None = None  # at the end of the prompt; None until that is known
        if (continued := _continued(request)) is not None:
            self._continue(Prefill.of(*continued, markers), markers, options)
        if request.tools is not None or _has_tool_history(request):
            self._plan_tools(request.tools.functions if request.tools else _NO_TOOLS, options, chat_format)
        self._parser: ChatOutputParser | None = None

    def _continue(self, prefill: Prefill, markers: ReasoningMarkers | None, options: ChatOptions) -> None:
        """Begin the output within the last message."""
        request = self.request
        assert request.messages is not None
        *earlier, _ = request.messages
        if markers is not None and not prefill.answer:
            ending = replace(request.prompt_options, chat_ending=None)
            self.request = replace(request, messages=tuple(earlier or [("user", "")]), prompt_options=ending)
            if prefill.block is not Block.ABSENT:
                is_closed = self._budget == 0 or not prefill.is_reasoning
                self.reasoning_prefill = ReasoningPrefill(markers, prefill.reasoning, is_closed)
                if prefill.reasoning:
                    self._block = Block.CLOSED if is_closed else Block.WITHIN
            return
        self._block = prefill.block
        grammar = request.sampling.grammar
        if grammar is not None and not options.tools.required:  # a required call follows the text
            if prefill.is_reasoning:
                problem = "a structured output cannot be continued within reasoning that follows it"
                raise InvalidRequest(f"messages.{len(earlier)}", problem=problem, hint="end the reasoning")
            self._prefix_field = f"messages.{len(earlier)}"
            grammar = replace(grammar, prefix=prefill.grammar_prefix(grammar))
            self.request = replace(request, sampling=replace(request.sampling, grammar=grammar))

    def _plan_tools(self, functions: str, options: ChatOptions, chat_format: ChatFormat) -> None:
        sampling = self.request.sampling
        plan = plan_tools(functions, options.tools, chat_format, sampling.grammar)
        if plan.grammar is not None and (options.tools.required or sampling.grammar is None):
            self._grammar_field = "tools"
        tools = Toolbox(functions, plan.prompt_format)
        self.request = replace(self.request, tools=tools, sampling=replace(sampling, grammar=plan.grammar))
        self._spec = replace(
            self._spec,
            tools=plan.tools,
            tool_format=plan.output_format,
            enforced_tools=frozenset(plan.tools) if options.tools.required else options.tools.strict,
            max_calls=plan.max_calls,
        )

    def read_prompt(
        self, session: SessionSpec, codec: TextCodec, eos: Sequence[int], *, answer_stops: bool = True
    ) -> SamplingParams:
        """Find whether the output begins with reasoning. Return the options, with room for that.

        Args:
            answer_stops: False for verifiers of release 0.6.0, which cannot tell the answer from the reasoning.
        """
        sampling, markers = session.sampling, self._spec.reasoning
        if markers is None:
            return sampling
        resumed = self.reasoning_prefill.text if self.reasoning_prefill and markers.variants else ""
        tokens = session.prompt[-_PROMPT_TAIL_TOKENS - len(resumed.encode()) :]
        tail = "".join(map(codec.detokenizer(special=True).feed, tokens))
        markers = markers.variant_after(tail.removesuffix(resumed))
        block = self._block or markers.block_after(tail)
        if block is Block.CLOSED and self._has_own_grammar and not markers.answer_start:
            block = Block.ANSWERING  # a leading newline is the grammar's
        self._block = block
        budget = (
            Budget.of(self._budget, markers, codec) if self._budget and self._budget < sampling.max_tokens else None
        )
        stops = self._answer_stops(markers, block, codec) if answer_stops and sampling.stop else None
        self._spec = replace(self._spec, reasoning=markers, budget=budget, answer_stops=stops)
        tool_format = self._spec.tool_format if self._spec.tools else None
        grammar = OutputGrammar(markers, block, sampling.grammar, budget, eos, tool_format).build()
        return replace(sampling, grammar=grammar, answer_stops=stops)

    def _answer_stops(self, markers: ReasoningMarkers, block: Block, codec: TextCodec) -> AnswerStops | None:
        special = codec.detokenizer().special_tokens_in(self._spec.stop).values()
        stops = tuple(stop for stop in self._spec.stop if is_for_answer(stop, markers, special, codec.defaults.stop))
        if not stops:
            return None
        token_ids = tuple(sorted(markers.token_ids.items()))
        return AnswerStops(stops, self._reasoning_parser, markers.start, markers.end, token_ids, block.name)

    async def for_choice(self, session: SessionSpec, make_reader: MakeReader, eos: Sequence[int]) -> ChatTurn:
        """Return a turn that is ready to parse the session's new output."""
        if self._spec.reasoning is None and not self._spec.tools:
            return self
        parser = ChatOutputParser(
            self._spec, make_reader(session.prompt), block=self._block or Block.CLOSED, session_id=session.session_id
        )
        committed, stop_tokens = session.committed, () if self._spec.include_stop else session.sampling.ends(eos)
        for index in range(0, len(committed), _REPLAY_BATCH_TOKENS):  # the client already has these deltas
            parser.feed(
                [token for token in committed[index : index + _REPLAY_BATCH_TOKENS] if token not in stop_tokens]
            )
            await asyncio.sleep(0)
        turn = copy.copy(self)
        turn._parser = parser  # noqa: SLF001
        return turn

    def name_field(self, error: InvalidRequest) -> InvalidRequest:
        """Report an error in the grammar under the client's field, since the router may have generated the grammar."""
        if error.field == GRAMMAR_PREFIX:
            return error.renamed(self._prefix_field)
        return error.renamed(self._grammar_field) if error.field.startswith("grammar.") else error

    def parse(self, event: StreamEvent) -> StreamEvent:
        """Return the event with its parsed output."""
        parser = self._parser
        if parser is None:
            return event
        if isinstance(event, Chunk):
            if self.request.delivery.by_round:
                verdicts = [committed.verdict for committed in event.rounds]
                event.parsed_by_round = [self._feed(parser, one.tokens, one.text, one.finish) for one in verdicts]
                event.parsed = list(chain.from_iterable(event.parsed_by_round))
            else:
                event.parsed = self._feed(parser, event.tokens, event.text, event.rounds[-1].verdict.finish)
            return event
        if isinstance(event, Completed):
            # A resumed output may have ended before this stream began.
            parser.finish(ended_turn=event.finish.stop_token_id is not None)
            return replace(
                event,
                reasoning_tokens=parser.num_reasoning_tokens,
                calls=parser.complete_calls,
                call_truncated=parser.call_truncated,
            )
        return event

    def _feed(self, parser: ChatOutputParser, tokens: Sequence[int], text: str, finish: Finish | None) -> list[Delta]:
        has_stop_token = finish is not None and finish.stop_token_id is not None
        deltas = parser.feed(tokens[:-1] if has_stop_token and not self._spec.include_stop else tokens)
        if finish is not None:
            deltas += parser.finish(ended_turn=has_stop_token)
        if self._spec.reasoning_format == "raw" and not self._spec.tools:
            return [ParsedText(text)] if text else []  # omits markers that are special tokens
        return deltas


def ineffective_options(options: ChatOptions, chat_format: ChatFormat) -> list[str]:
    """Return the reasoning options that a model ignores because it does not reason. It then meets any budget."""
    if chat_format.reasoning is not None:
        return []
    has_effort = options.reasoning_effort not in (None, "none") and not chat_format.efforts
    given = {"reasoning_effort": has_effort, "thinking_token_budget": options.thinking_token_budget}
    return [name for name, value in given.items() if value]


def _thinking_budget(options: ChatOptions, chat_format: ChatFormat) -> tuple[int | None, str]:
    """Return the limit on reasoning tokens, if any, and the field that set it."""
    effort, budget, field = options.reasoning_effort, options.thinking_token_budget, "thinking_token_budget"
    if effort == "none":
        return 0, "reasoning_effort"
    if budget is not None or chat_format.efforts:
        return budget, field
    return EFFORT_BUDGETS.get(effort), "reasoning_effort"


def _template_kwargs(
    request: Request, budget: int | None, markers: ReasoningMarkers | None, efforts: Sequence[ReasoningEffort]
) -> str:
    """Add the template variables that the reasoning options imply. The client's own take precedence."""
    effort = request.chat.reasoning_effort if request.chat else None
    if effort is None and budget is None:
        return request.template_kwargs
    implied = thinking_variables(markers, enabled=budget != 0)
    if effort is not None and effort != "none" and efforts:
        implied["reasoning_effort"] = nearest_effort(effort, efforts)
    return json.dumps(implied | json.loads(request.template_kwargs or "{}"), ensure_ascii=False)


def _reasons_before_grammar(request: Request, markers: ReasoningMarkers | None, form: ReasoningFormat) -> bool:
    """Return False if the client's grammar must apply from the first token.

    It must if the client reads the raw text and continues no reasoning, or if the grammar describes the reasoning.
    """
    grammar = request.sampling.grammar
    if grammar is None or markers is None:
        return True
    if form == "raw" and not ((continued := _continued(request)) and Prefill.of(*continued, markers).is_reasoning):
        return False
    return grammar.kind is GrammarKind.JSON_SCHEMA or markers.end not in grammar.source


def _default_grammar_field(request: Request) -> str:
    return "" if request.sampling.grammar is None else f"grammar.{request.sampling.grammar.kind.value}"


def _continued(request: Request) -> tuple[str, str] | None:
    """Return the content and the reasoning of the message that the output continues, if there is one."""
    if not request.messages or request.prompt_options.chat_ending != "continued":
        return None
    role, content = request.messages[-1]
    reasoning = content.reasoning if isinstance(content, MessageBody) else ""
    return message_text(to_template_message(role, content)), reasoning


def _has_tool_history(request: Request) -> bool:
    contents = (content for _, content in request.messages or ())
    return any(isinstance(body, ToolResult) or (isinstance(body, MessageBody) and body.calls) for body in contents)
