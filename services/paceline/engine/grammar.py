"""Structured output: JSON schema, regex and Lark grammars as token masks, computed by llguidance.

llguidance walks a byte trie of the vocabulary through an Earley parser over regex derivatives. EOS tokens are allowed
exactly where the output is complete. Where the grammar forces some text, only its canonical tokenization is allowed,
because that is what the model was trained on.

A mask depends only on the grammar and the committed tokens, so neither drafts nor a failover can change it.
"""

import json
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from importlib.metadata import version
from itertools import takewhile
from typing import Any

import numpy as np
import torch
from llguidance import LLMatcher, LLParserLimits, LLTokenizer
from torch import Tensor

from paceline.common.runtime.threads.failure_isolation import panics_as_errors
from paceline.common.types.capabilities import GRAMMAR_PREFIX
from paceline.common.types.errors import Described, InvalidRequest, Unsupported
from paceline.common.types.params import Grammar, GrammarKind
from paceline.engine.array_bounds import UNROLLS_ARRAYS, array_bound_error
from paceline.text.codec import TOKENIZER_FILE
from paceline.text.lark import FLEXIBLE_SPACING, JSON_SPACE
from paceline.text.reuse import reusable
from paceline.text.tools.schemas import relaxations

_MAX_MESSAGE_CHARS = 250
_LARK_CONTEXT = re.compile(r"\Aat \d+\(\d+\): (failed to compile JSON schema: )?|\s+\d+ \| .*", re.DOTALL)
_EMBEDDED_SCHEMA_ERROR = "failed to compile JSON schema"
_UNSATISFIABLE = "no output satisfies it"


@dataclass(frozen=True, slots=True)
class GrammarLimits:
    """Limits on one grammar, counted in work rather than time so that they apply equally on every machine.

    Parse time per token is quadratic in the number of Earley items, and ambiguous or nested repetitions
    (``e: e e | "a"``) add items with every byte. All limits but ``mask_fuel`` depend only on the grammar and the text.
    Fuel is spent on lexer states that are not yet derived, so a new matcher needs more of it.

    The repr is part of the numerics class: renaming the class or a field invalidates stored prefix caches.
    """

    items: int = 500  # Earley items at one text position; ordinary grammars have a few dozen
    mask_items: int = 20_000  # Earley items created for one mask
    mask_fuel: int = 200_000  # for regex derivatives in one mask: 15 ms
    lexer_states: int = 50_000  # per session, 1 to 2 KB each; ordinary grammars have a few thousand
    compile_fuel: int = 1_000_000  # for regexes built during compilation: 20 ms
    symbols: int = 500_000  # in the compiled grammar

    def to_llguidance(self) -> LLParserLimits:
        return LLParserLimits(
            max_items_in_row=self.items,
            step_max_items=self.mask_items,
            step_lexer_fuel=self.mask_fuel,
            max_lexer_states=self.lexer_states,
            initial_lexer_fuel=self.compile_fuel,
            max_grammar_size=self.symbols,
            precompute_large_lexemes=True,
            verbose_errors=False,
        )


LIMITS = GrammarLimits()
_TOKEN_ID_MARKER = b"\xff"  # begins llguidance's spelling of a token id
# Given unrestricted whitespace, small models generate nothing else. llguidance 1.7, which vLLM pins, cannot bound it.
BOUNDS_WHITESPACE = not version("llguidance").startswith("1.7.")
_SPACING: Any = {"whitespace_pattern": JSON_SPACE} if BOUNDS_WHITESPACE else FLEXIBLE_SPACING
# Masks and limits affect the output, so they belong to the numerics class.
VERSION = f"llguidance {version('llguidance')}, {LIMITS}, {JSON_SPACE!r}"


def _json_grammar(schema: str) -> str:
    """Compile a schema, with our whitespace rule unless the schema sets its own."""
    try:
        options = json.loads(schema).get("x-guidance", {}).keys()
    except AttributeError, ValueError, RecursionError:  # llguidance reports invalid schemas better
        options = set()
    if options & {"whitespace_flexible", "whitespace_pattern"}:
        return str(LLMatcher.grammar_from_json_schema(schema))
    schema = "{}" if schema.strip() == "true" else schema  # only an object can carry options
    return str(LLMatcher.grammar_from_json_schema(schema, defaults=_SPACING))


_SOURCES: dict[GrammarKind, Callable[[str], str]] = {
    GrammarKind.JSON_SCHEMA: _json_grammar,
    GrammarKind.REGEX: LLMatcher.grammar_from_regex,
    GrammarKind.LARK: LLMatcher.grammar_from_lark,
}


class MatcherState:
    """One output's position in its grammar; implements ``GrammarState``.

    ``allowed`` advances along drafts and rolls back, so each row of a step costs one token. A matcher caches what it
    has explored, and some limits count that. An error is therefore final only on a matcher that has consumed nothing
    but committed tokens, which keeps drafts from affecting the output. Rebuilding a matcher is slow and delays other
    sessions, so once lookahead has hit a limit it is disabled and each round commits one token.

    Not thread-safe. Only ``allowed`` runs torch operations.

    Args:
        make_matcher: Returns a matcher at the start of the grammar.
        tokenizer_size: Number of tokens in the tokenizer; ``vocab_size``, the width of the logits, may be larger.
        is_special: Given if the grammar names tokens by id. Once it has forced an ordinary token that way, llguidance
            miscounts the token's bytes and silently rolls back to a wrong position, so the matcher is rebuilt instead.
    """

    def __init__(
        self,
        make_matcher: Callable[[], LLMatcher],
        *,
        eos: Sequence[int],
        tokenizer_size: int,
        vocab_size: int,
        is_special: Callable[[int], bool] | None = None,
    ) -> None:
        self._is_special = is_special
        self._rollback_floor = 0  # the number of tokens, committed or not, that the matcher cannot give back
        self._make_matcher = make_matcher
        self._eos = frozenset(eos)
        self._tokenizer_size = tokenizer_size
        self._vocab_size = vocab_size
        self._matcher = make_matcher()
        self._committed: list[int] = []  # without EOS
        self._lookahead: list[int] = []  # consumed after the committed tokens
        self._ended = False
        self._lookahead_disabled = False
        self._matcher.compute_bitmask()  # the slowest mask; also detects an unsatisfiable grammar
        self.failure = self._error()  # why no more tokens are allowed; empty while the state is valid

    def allowed(self, following: Sequence[int]) -> Tensor | None:
        """Return the mask after ``following``. It is all False once the grammar has exceeded a limit."""
        if self.failure or (following and self._lookahead_disabled):
            return self._empty_mask()
        mask = self._mask_after(following)
        if not self._matcher.is_error():
            return mask
        if following:
            self._disable_lookahead()
            return self._empty_mask()
        self._rebuild()
        mask = self._mask_after(())
        self.failure = self._error()
        return self._empty_mask() if self.failure else mask

    def num_valid_tokens(self, drafts: Sequence[int]) -> int:
        """Count the leading drafts that the grammar accepts after the committed tokens, up to and including EOS.

        ``allowed`` may still reject one of them as a non-canonical tokenization of forced text.
        """
        text = self._text(drafts)
        if self._ended or self.failure or self._lookahead_disabled:
            return 0
        self._rewind(0)
        count: int = self._matcher.validate_tokens(text)
        at_end = count == len(text) < len(drafts) and drafts[count] in self._eos
        ends = at_end and self._seek(text) and self._matcher.is_accepting()
        if self._matcher.is_error():
            self._disable_lookahead()
            return 0
        return count + ends

    def forced(self, following: Sequence[int]) -> tuple[int, ...]:
        if self.failure or self._lookahead_disabled:
            return ()
        forced = tuple(self._matcher.compute_ff_tokens()) if self._seek(following) else ()
        if self._matcher.is_error():
            self._disable_lookahead()
            return ()
        return forced

    def commit(self, tokens: Sequence[int]) -> None:
        """Advance past committed tokens. A token that is not allowed sets ``failure``."""
        text = self._text(tokens)
        if not self.failure and not self._seek(text) and self._matcher.is_error():
            self._rebuild()
        if not self.failure and not self._seek(text):
            self.failure = self._error() or f"one of {_shorten(str(text))} is not allowed"
        if not self.failure:
            self._committed += text
            del self._lookahead[: len(text)]
        self._ended = self._ended or len(text) < len(tokens)  # any non-text token ends the output

    def _mask_after(self, following: Sequence[int]) -> Tensor | None:
        return self._mask() if self._seek(following) else None

    def _seek(self, following: Sequence[int]) -> bool:
        """Move the matcher to the end of ``following``. Returns False if it had to stop earlier."""
        common = 0
        while common < min(len(self._lookahead), len(following)) and self._lookahead[common] == following[common]:
            common += 1
        self._rewind(common)
        rest = list(following[common:])
        if rest and (self._ended or len(self._text(rest)) < len(rest)):
            return False
        if self._is_special is None:
            return self._consume(rest)
        for token in rest:
            forced_by_id = not self._is_special(token) and _TOKEN_ID_MARKER in self._matcher.compute_ff_bytes()[:1]
            if not self._consume([token]):
                return False
            if forced_by_id:
                self._rollback_floor = len(self._committed) + len(self._lookahead)
        return True

    def _consume(self, tokens: list[int]) -> bool:
        taken: int = self._matcher.try_consume_tokens(tokens)
        self._lookahead += tokens[:taken]
        return taken == len(tokens)

    def _text(self, tokens: Sequence[int]) -> list[int]:
        """Return the tokens before the first EOS or vocabulary padding token."""
        return list(takewhile(lambda token: token < self._tokenizer_size and token not in self._eos, tokens))

    def _rewind(self, length: int) -> None:
        if len(self._committed) + length < self._rollback_floor:
            kept = self._lookahead[:length]
            self._rebuild()
            self._seek(kept)
        elif len(self._lookahead) > length:
            self._matcher.rollback(len(self._lookahead) - length)
            del self._lookahead[length:]

    def _disable_lookahead(self) -> None:
        self._lookahead_disabled = True
        self._rebuild()

    def _rebuild(self) -> None:
        """Rebuild the matcher, which cannot recover from an error."""
        self._matcher = self._make_matcher()
        self._lookahead = []
        self._rollback_floor = 0
        self._matcher.consume_tokens(self._committed)

    def _mask(self) -> Tensor:
        """Return a bool mask [vocab_size]. It is meaningless if the matcher is in error afterwards."""
        packed = np.frombuffer(self._matcher.compute_bitmask(), dtype=np.uint8)
        mask = np.unpackbits(packed, bitorder="little", count=self._vocab_size)  # pads with zeros
        return torch.from_numpy(mask).view(torch.bool)

    def _error(self) -> str:
        return _shorten(self._matcher.get_error()) or _UNSATISFIABLE if self._matcher.is_error() else ""

    def _empty_mask(self) -> Tensor:
        return torch.zeros(self._vocab_size, dtype=torch.bool)


class Grammars:
    """Compiles grammars for one model's tokenizer. Several threads may compile at once.

    Each session compiles its own matcher: copies would share lexer states and their limit, so one request could affect
    another's output. Ordinary grammars compile in about a millisecond.

    Args:
        tokenizer: The content of tokenizer.json.
    """

    def __init__(
        self, tokenizer: bytes, *, eos: Sequence[int], vocab_size: int, limits: GrammarLimits = LIMITS
    ) -> None:
        self._tokenizer_json = tokenizer
        self._eos = tuple(eos)
        self._vocab_size = vocab_size
        self._limits = limits.to_llguidance()
        self._tokenizer: LLTokenizer | None = None

    def prepare(self) -> Grammars:
        """Parse the tokenizer now instead of on first use, when it would stall every request.

        That holds the GIL for a third of a second per 50,000 tokens. ``state`` reports an unusable tokenizer.
        """
        with suppress(Unsupported):
            self._tokenizer = self._read_tokenizer("grammar")
        return self

    def state(self, grammar: Grammar, committed: Sequence[int] = ()) -> MatcherState:
        """Compile a grammar and advance it past its prefix and the committed tokens. Slow, as it computes a mask.

        Raises:
            InvalidRequest: The grammar is malformed, unsupported, too complex or unsatisfiable, or the prefix or the
                committed tokens violate it.
            Unsupported: This model's tokenizer cannot be used with grammars.
        """
        tokenizer = self._tokenizer = self._tokenizer or self._read_tokenizer(_field(grammar))
        state = self._compile(tokenizer, grammar.kind, grammar.source)
        if isinstance(state, str) and grammar.kind is GrammarKind.LARK:
            for relaxed in relaxations(grammar.source, self._lark_error):
                state = self._compile(tokenizer, grammar.kind, relaxed)
                if isinstance(state, MatcherState):
                    break
        if isinstance(state, str):
            raise _compile_error(grammar, state)
        if grammar.prefix:
            _commit_prefix(state, tokenizer.greedy_tokenize(grammar.prefix))
        state.commit(committed)
        if state.failure:
            got = Described(f"an error: {state.failure}")
            raise InvalidRequest("tokens", expected="output that the grammar allows", got=got)
        return state

    def _compile(self, tokenizer: LLTokenizer, kind: GrammarKind, text: str) -> MatcherState | str:
        """Return the state at the start of a grammar, or why it does not compile."""
        if kind is not GrammarKind.REGEX and (reason := self._array_error(text)):
            return reason
        try:
            source = _SOURCES[kind](text)
        except ValueError as error:
            return str(error)
        state = MatcherState(
            lambda: LLMatcher(tokenizer, source, log_level=0, limits=self._limits),
            eos=self._eos,
            tokenizer_size=tokenizer.vocab_size,
            vocab_size=self._vocab_size,
            is_special=tokenizer.is_special_token if "<[" in source else None,
        )
        return state.failure or state

    def _array_error(self, source: str) -> str:
        return array_bound_error(source, self._limits.max_grammar_size) if UNROLLS_ARRAYS else ""

    def _lark_error(self, source: str) -> str:
        """Return why a grammar does not compile, without the position and excerpt, or an empty string."""
        if reason := self._array_error(source):
            return reason
        message = LLMatcher.validate_grammar(LLMatcher.grammar_from_lark(source), self._tokenizer, limits=self._limits)
        return _shorten(_LARK_CONTEXT.sub("", message))

    def _read_tokenizer(self, field: str) -> LLTokenizer:
        if not self._eos:
            problem = "this model has no EOS token, so it cannot follow a grammar"
            raise Unsupported(field, problem=problem, hint="leave the grammar out")
        try:
            return _parse_tokenizer({TOKENIZER_FILE: self._tokenizer_json}, self._eos)
        except (ValueError, RuntimeError) as error:
            problem = f"this model's tokenizer cannot be used with grammars: {_shorten(str(error))}"
            raise Unsupported(field, problem=problem, hint="leave the grammar out") from error


@reusable
def _parse_tokenizer(files: Mapping[str, bytes], eos: tuple[int, ...]) -> LLTokenizer:
    with panics_as_errors():
        return LLTokenizer(files[TOKENIZER_FILE].decode(), eos_token=list(eos))


def make_grammars(files: Mapping[str, bytes], *, eos: Sequence[int], vocab_size: int) -> Grammars:
    return Grammars(files[TOKENIZER_FILE], eos=eos, vocab_size=vocab_size)


def _commit_prefix(state: MatcherState, tokens: Sequence[int]) -> None:
    state.commit(tokens)
    if state.failure:
        expected, got = "a beginning that the structured output allows", Described("one that it does not")
        raise InvalidRequest(GRAMMAR_PREFIX, expected=expected, got=got, hint="correct it, or start again without it")


def _field(grammar: Grammar) -> str:
    return f"grammar.{grammar.kind.value}"


def _compile_error(grammar: Grammar, reason: str) -> InvalidRequest:
    """The source is not quoted, because the router may have generated it."""
    if _EMBEDDED_SCHEMA_ERROR in reason:  # the position and excerpt would be those of a generated grammar
        reason = _LARK_CONTEXT.sub("", reason)
    return InvalidRequest(
        _field(grammar), expected="a grammar that compiles", got=Described(f"an error: {_shorten(reason)}")
    )


def _shorten(message: str) -> str:
    """Reduce a compiler message to one short line, so that a huge grammar is not echoed to the client."""
    line = " ".join(message.replace("<non-verbose/>", "").split()).replace("NoExtensionBias", _UNSATISFIABLE)
    return line if len(line) <= _MAX_MESSAGE_CHARS else line[:_MAX_MESSAGE_CHARS] + "…"
