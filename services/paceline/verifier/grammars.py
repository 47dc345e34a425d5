"""Compiles the grammars of new sessions in separate threads, so that rounds are not delayed."""

import asyncio
from functools import partial

from paceline.common.runtime.threads.shares import RETRY_AFTER_S, FairExecutor
from paceline.common.types.errors import Described, InvalidRequest, Overloaded, Unsupported
from paceline.common.types.messages import SessionOpen
from paceline.common.types.requests import MAX_CHOICES
from paceline.engine.grammar import Grammars
from paceline.engine.sampling.logits_processors import GrammarState

COMPILE_TIMEOUT_S = 5.0  # half of the router's timeout for Open
MAX_WAITING = 2 * MAX_CHOICES  # each choice of a request compiles its own matcher


class AsyncGrammarCompiler:
    """Runs a compiler for one tenant after another. Without a compiler, all grammars are refused.

    A compilation that exceeds ``timeout_s`` is refused, but cannot be interrupted.
    """

    def __init__(self, compiler: Grammars | None, *, timeout_s: float = COMPILE_TIMEOUT_S) -> None:
        self._compiler = compiler
        self._timeout_s = timeout_s
        self._threads = FairExecutor("grammar", max_jobs=MAX_WAITING)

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
            raise Unsupported(field, problem="this verifier has no compiler for grammars", hint="leave the grammar out")
        committed = opening.tokens[opening.prompt_len :]
        job = self._threads.submit(opening.tenant, partial(self._compiler.state, grammar, committed))
        try:
            async with asyncio.timeout(self._timeout_s):
                return await asyncio.wrap_future(job)
        except TimeoutError:
            if job.cancel():  # it never started
                raise Overloaded("another grammar is being compiled", retry_after_s=RETRY_AFTER_S) from None
            expected = f"a grammar that compiles within {self._timeout_s:g} s"
            got = Described("one that takes longer")
            raise InvalidRequest(field, expected=expected, got=got, hint="simplify it") from None

    def close(self) -> None:
        """Close the threads without interrupting a running compilation."""
        self._threads.close()
