"""A draft worker compiles grammars outside its drafters' threads."""

import threading
from collections.abc import Sequence
from contextlib import closing

from paceline.common.types.params import Grammar, GrammarKind, SamplingParams
from paceline.draft.grammars import DraftGrammars
from paceline.draft.worker import DraftWorker
from paceline.drafters.interface import DraftSession
from paceline.drafters.model import ModelDrafter
from paceline.engine.fake.engine import FakeEngine
from paceline.engine.fake.tokenizer import IM_END, VOCAB_SIZE, fake_tokenizer_files
from paceline.engine.grammar import Grammars, MatcherState

from tests.support.waiting import PATIENCE_S
from tests.unit.draft.draft_kit import INCARNATION, opening, task

PROMPT = (1, 2, 3)
SLOW = "ABCDEFGH"


class GatedGrammars(Grammars):
    def __init__(self) -> None:
        super().__init__(fake_tokenizer_files()["tokenizer.json"], eos=(IM_END,), vocab_size=VOCAB_SIZE)
        self.gate, self.sources = threading.Event(), list[str]()

    def state(self, grammar: Grammar, committed: Sequence[int] = ()) -> MatcherState:
        self.sources.append(grammar.source)
        assert grammar.source != SLOW or self.gate.wait(PATIENCE_S)
        return super().state(grammar, committed)


def test_a_slow_grammar_costs_only_its_own_session_drafts() -> None:
    compiler, jobs = GatedGrammars(), {}
    grammars = DraftGrammars({"model": compiler}, max_sessions=8)

    def compile_grammar(session: DraftSession):
        return jobs.setdefault(session.session_id, grammars.compile(session))

    drafter = ModelDrafter(FakeEngine(), grammars=compiler)
    worker = DraftWorker([drafter], "model", incarnation=INCARNATION, compile_grammar=compile_grammar)

    def drafts(session_id: str, output: bytes = b"") -> tuple[int, ...]:
        result = worker.submit("r", task(PROMPT, output, session_id=session_id, round_id=1 + len(output)), 0)
        if result is None:
            batch = worker.plan("model", 0)
            [(_, result)] = worker.complete(batch, worker.run(batch, float), 0)
        return result.outcome.tokens

    with closing(grammars):
        for tenant, regex in (("a", SLOW), ("a", "abandoned"), ("b", "12345"), ("b", "(")):
            sampling = SamplingParams(max_tokens=99, grammar=Grammar(GrammarKind.REGEX, regex))
            worker.open(opening(regex, tenant=tenant, sampling=sampling), 0)
        worker.release("abandoned", 1)
        assert jobs["("].state.exception(PATIENCE_S)
        assert (drafts(SLOW), drafts("12345")) == ((), tuple(b"1234"))
        assert drafts("(")  # unconstrained; the verifier reports the error
        compiler.gate.set()
        jobs[SLOW].state.result(PATIENCE_S)
        assert drafts(SLOW, b"AB") == tuple(b"CDEF")
    assert sorted(compiler.sources) == ["(", "12345", SLOW]
