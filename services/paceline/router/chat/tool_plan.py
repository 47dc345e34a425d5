"""Chooses how a request's tools are presented, parsed and enforced."""

import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from paceline.common.types.chat import ToolOptions
from paceline.common.types.errors import Described, InvalidRequest, Unsupported
from paceline.common.types.params import MAX_GRAMMAR_CHARS, Grammar, GrammarKind
from paceline.router.validation import MAX_ITEMS
from paceline.text.chat_format import ChatFormat
from paceline.text.tools.argument_grammar import Inexpressible
from paceline.text.tools.formats import JSON
from paceline.text.tools.grammar import MAX_CALLS, CallGrammar
from paceline.text.tools.input_grammar import InputGrammar
from paceline.text.tools.input_regex import BadGrammar
from paceline.text.tools.schemas import ToolSchema

_MAX_SOURCE_CHARS = MAX_GRAMMAR_CHARS - 4096  # leaves room for the rules of reasoning

_Schemas = Mapping[str, ToolSchema]


@dataclass(frozen=True, slots=True)
class ToolPlan:
    prompt_format: str  # the format that the prompt shows
    output_format: str
    grammar: Grammar | None  # of the whole answer
    tools: Mapping[str, Any] = field(default_factory=dict)  # the schema of each, by name
    max_calls: int = MAX_CALLS


def plan_tools(functions: str, options: ToolOptions, chat_format: ChatFormat, grammar: Grammar | None) -> ToolPlan:
    """Plan a request's tool calls. They use the generic format if their schemas cannot be enforced in the model's own.

    Args:
        functions: The tools, as in ``Toolbox``.
        grammar: The request's structured output, which applies if the output is not a tool call.

    Raises:
        InvalidRequest: The strict schemas are too long for a grammar, a custom tool's grammar cannot be enforced, or
            ``grammar`` is not a JSON schema.
    """
    native = chat_format.tool_format
    schemas = {}
    for index, tool in enumerate(json.loads(functions), options.first_index):
        name, path = tool["function"]["name"], f"tools.{index}.function.parameters"
        inputs = _input_grammar(options.input_grammars.get(name), f"tools.{index}.custom.format")
        schemas[name] = ToolSchema(tool["function"]["parameters"], path, name in options.strict, input_grammar=inputs)
    if not schemas:
        return ToolPlan(native, native, grammar)
    max_calls = MAX_CALLS if options.parallel else 1
    max_delivered = MAX_ITEMS["tool_calls"] if options.parallel else 1  # the client must be able to send them back
    plan = partial(ToolPlan, tools={name: tool.schema for name, tool in schemas.items()}, max_calls=max_delivered)

    def constrain(form: str, build: Callable[[CallGrammar], str], tools: _Schemas = schemas) -> Grammar:
        return _fitting(tools, lambda shortened: build(CallGrammar(form, shortened, max_calls, chat_format.token_ids)))

    if options.required:  # the output has no other text to which ``grammar`` could apply
        with suppress(InvalidRequest):
            return plan(native, native, constrain(native, CallGrammar.calls))
        return plan(native, JSON, constrain(JSON, CallGrammar.calls))
    if grammar is not None:
        if grammar.kind is not GrammarKind.JSON_SCHEMA:
            hint = 'use a JSON schema, or set tool_choice to "none"'
            problem = f"tools cannot be combined with a {grammar.kind.value} grammar"
            raise Unsupported("tools", problem=problem, hint=hint)
        call_or_value = partial(CallGrammar.calls_or_value, value=grammar)
        # With a prefix, the output has begun as a value, whose rest may resemble a call.
        return ToolPlan(JSON, JSON, grammar) if grammar.prefix else plan(JSON, JSON, constrain(JSON, call_or_value))
    if native != JSON:  # the model knows this format, so only strict tools need a constraint
        relaxed = {name: tool.unconstrained_unless_strict() for name, tool in schemas.items()}
        with suppress(InvalidRequest):
            return plan(
                native, native, constrain(native, CallGrammar.calls_or_text, relaxed) if options.strict else None
            )
    return plan(JSON, JSON, constrain(JSON, CallGrammar.calls_or_text))


def _input_grammar(grammar: Grammar | None, field: str) -> InputGrammar | None:
    try:
        return None if grammar is None else InputGrammar(grammar)
    except BadGrammar as error:
        problem = f"the grammar cannot be enforced, because {error}"
        raise InvalidRequest(field, problem=problem, hint="change it, or use the format text") from None


def _fitting(schemas: _Schemas, build: Callable[[_Schemas], str]) -> Grammar:
    """Build a grammar, shortening the schemas until it can be built and is small enough. Raises InvalidRequest."""
    source = ""
    for shorten in (None, ToolSchema.without_documentation, ToolSchema.unconstrained_unless_strict):
        if shorten:
            schemas = {name: shorten(tool) for name, tool in schemas.items()}
        with suppress(Inexpressible):
            if len(source := build(schemas)) <= _MAX_SOURCE_CHARS:
                return Grammar(GrammarKind.LARK, source)
    expected = f"strict schemas that fit in a grammar of {_MAX_SOURCE_CHARS} characters"
    hint = "set strict to false for some tools, or shorten the grammars of custom tools"
    raise InvalidRequest("tools", expected=expected, got=Described(f"{len(source)} characters"), hint=hint)
