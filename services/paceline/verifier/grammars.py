"""Compiles the grammars of new sessions in a separate thread, so that rounds are not delayed."""

from __future__ import annotations

import threading
from typing import Protocol

from paceline.runtime.compute import ComputeThread
from paceline.sampling.logits_processors import GrammarState
from paceline.types.errors import InvalidRequest, Overloaded, Unsupported
from paceline.types.messages import SessionOpen
from paceline.types.params import Grammar

COMPILE_TIMEOUT_S = 5.0  # half of the router's timeout for Open
MAX_WAITING = 64
RETRY_BUSY_S = 1.0


class Compiler(Protocol):
    """A blocking grammar compiler, such as ``engine.grammar.Grammars``."""

    def state(self, grammar: Grammar, committed: tuple[int, ...]) -> GrammarState: ...


class AsyncGrammarCompiler:
    """Runs a ``Compiler`` in its own thread for one event loop. Without a compiler, all grammars are refused.

    A compilation that exceeds ``timeout_s`` is refused, but cannot be interrupted.
    """

    def __init__(self, compiler: Compiler | None, *, timeout_s: float = COMPILE_TIMEOUT_S) -> None:
        self._compiler = compiler
        self._timeout_s = timeout_s
        self._thread = ComputeThread("grammar")
        self._num_waiting = 0

    async def state(self, opening: SessionOpen) -> GrammarState | None:
        """Return the state of the session's grammar after its committed tokens, or None if it has no grammar.

        Raises:
            InvalidRequest: Compilation fails or times out, or the committed tokens violate the grammar.
            Unsupported: There is no compiler, or the model's tokenizer does not support grammars.
            Overloaded: The compiler is busy with other grammars.
        """
        grammar = opening.sampling.grammar
        if grammar is None:
            return None
        field = f"grammar.{grammar.kind.value}"
        if self._compiler is None:
            raise Unsupported(field, got="a grammar", hint="this verifier has no compiler for grammars")
        if self._num_waiting >= MAX_WAITING:
            raise Overloaded(f"{MAX_WAITING} grammars are waiting to be compiled", retry_after_s=RETRY_BUSY_S)
        compiler = self._compiler
        started = threading.Event()

        def compile_grammar() -> GrammarState:
            started.set()
            return compiler.state(grammar, opening.tokens[opening.prompt_len :])

        self._num_waiting += 1
        try:
            return await self._thread.run(compile_grammar, limit_s=self._timeout_s)
        except TimeoutError:
            if not started.is_set():
                raise Overloaded("another grammar is being compiled", retry_after_s=RETRY_BUSY_S) from None
            expected = f"a grammar that compiles within {self._timeout_s:g} s"
            raise InvalidRequest(field, expected=expected, got="one that takes longer") from None
        finally:
            self._num_waiting -= 1

    def close(self) -> None:
        """Close the thread without interrupting a running compilation."""
        self._thread.close()
