"""Compiles the grammars of new sessions outside the drafters' threads, which all tenants share."""

from __future__ import annotations

from collections.abc import Mapping
from concurrent.futures import Future
from functools import partial
from typing import TYPE_CHECKING

from paceline.common.runtime.threads.shares import FairExecutor
from paceline.drafters.interface import CompiledGrammar, DraftSession

if TYPE_CHECKING:  # lookup-only workers do not load torch
    from paceline.engine.grammar import Grammars
    from paceline.engine.sampling.logits_processors import GrammarState


class DraftGrammars:
    """``compilers`` has an entry for each drafter name whose drafts follow grammars."""

    def __init__(self, compilers: Mapping[str, Grammars], *, max_sessions: int) -> None:
        self._compilers = compilers
        self._threads = FairExecutor("grammar", max_jobs=max_sessions)

    def compile(self, session: DraftSession) -> CompiledGrammar | None:
        """Start compiling the session's grammar, if its drafter needs one. Raises Overloaded."""
        grammar, compiler = session.sampling.grammar, self._compilers.get(session.drafter)
        if grammar is None or compiler is None:
            return None
        work = partial(compiler.state, grammar, session.tokens[session.prompt_len :])
        state: Future[GrammarState] = self._threads.submit(session.tenant, work)
        return CompiledGrammar(state, len(session.tokens))

    def close(self) -> None:
        self._threads.close()
