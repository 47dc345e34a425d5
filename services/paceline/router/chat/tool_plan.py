"""Chooses how a request's tools are presented, parsed and enforced."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from paceline.text.chat_format import ChatFormat
from paceline.text.tools.formats import JSON
from paceline.text.tools.grammar import MAX_CALLS, CallGrammars
from paceline.text.tools.schemas import ToolSchema
from paceline.types.chat import ToolOptions
from paceline.types.errors import InvalidRequest, Unsupported
from paceline.types.params import MAX_GRAMMAR_CHARS, Grammar, GrammarKind

_MAX_SOURCE_CHARS = MAX_GRAMMAR_CHARS - 512  # leaves room for the rules of reasoning


@dataclass(frozen=True, slots=True)
class ToolPlan:
    prompt_format: str  # the format that the prompt shows
    output_format: str
    grammar: Grammar | None  # of the whole answer
    names: frozenset[str] = frozenset()
    max_calls: int = MAX_CALLS


def plan_tools(functions: str, options: ToolOptions, chat_format: ChatFormat, grammar: Grammar | None) -> ToolPlan:
    """Plan a request's tool calls.

    Args:
        functions: The tools, as in ``Toolbox``.
        grammar: The request's structured output, which applies if the output is not a tool call.

    Raises:
        InvalidRequest: The strict schemas are too long for a grammar, or ``grammar`` is not a JSON schema.
    """
    native = chat_format.tool_format
    schemas = {}
    for index, tool in enumerate(json.loads(functions), options.first_index):
        name, field = tool["function"]["name"], f"tools.{index}.function.parameters"
        schemas[name] = ToolSchema(tool["function"]["parameters"], field, name in options.strict)
    if not schemas:
        return ToolPlan(native, native, grammar)
    grammars = CallGrammars(schemas, MAX_CALLS if options.parallel else 1, chat_format.token_ids)
    plan = partial(ToolPlan, names=frozenset(schemas), max_calls=grammars.max_calls)
    if options.required:  # the output has no other text to which ``grammar`` could apply
        return plan(native, JSON, _fitting(grammars, CallGrammars.calls))
    if grammar is not None:
        if grammar.kind is not GrammarKind.JSON_SCHEMA:
            hint = 'use a JSON schema, or set tool_choice to "none"'
            raise Unsupported("tools", got=f"tools combined with a {grammar.kind.value} grammar", hint=hint)
        return plan(JSON, JSON, _fitting(grammars, partial(CallGrammars.calls_or_value, value=grammar)))
    if native != JSON:  # the model knows this format, so only strict tools need a constraint
        if not options.strict:
            return plan(native, native, None)
        grammars = grammars.with_schemas(ToolSchema.unconstrained_unless_strict)
    return plan(native, native, _fitting(grammars, partial(CallGrammars.calls_or_text, tool_format=native)))


def _fitting(grammars: CallGrammars, build: Callable[[CallGrammars], str]) -> Grammar:
    """Build a grammar, shortening the schemas until it is small enough."""
    source = build(grammars)
    for shorten in (ToolSchema.without_documentation, ToolSchema.unconstrained_unless_strict):
        if len(source) > _MAX_SOURCE_CHARS:
            grammars = grammars.with_schemas(shorten)
            source = build(grammars)
    if len(source) > _MAX_SOURCE_CHARS:
        expected = f"strict schemas that fit in a grammar of {_MAX_SOURCE_CHARS} characters"
        raise InvalidRequest("tools", expected=expected, got=f"{len(source)} characters", hint="make fewer strict")
    return Grammar(GrammarKind.LARK, source)
