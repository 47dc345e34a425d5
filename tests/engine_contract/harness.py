"""Plays the router's part against a verifier and its engine, one step at a time."""

import random
from dataclasses import dataclass, field, replace

import transformers
from paceline.common.types.messages import Resync, SessionOpen
from paceline.common.types.params import SamplingParams
from paceline.verifier.assembly import build_grammar_compiler, build_verifier

from tests.unit.verifier.round_engine_kit import run_step
from tests.unit.verifier.verifier_kit import task
from tests.vllm.kit import TINY, K, grammar_state, reference_tokens, save_tiny

CONTEXT = 192
KV_TOKENS = 512
STEP_TOKENS = 48
MAX_STEPS = 400


def save_target(folder):
    return save_tiny(folder, transformers.LlamaConfig(**{**TINY, "max_position_embeddings": CONTEXT}))


def random_prompt(seed, length=10):
    """Printable ASCII, so that the byte-level tokenizer makes text of it."""
    return random.Random(seed).choices(range(32, 127), k=length)


def params(**options):
    return SamplingParams(**{"temperature": 0.0, "max_tokens": 14, "ignore_eos": "grammar" not in options, **options})


@dataclass
class Session:
    opening: SessionOpen
    expected: list  # transformers' tokens after the opening's, up to max_tokens
    rounds: list = field(default_factory=list)  # (drafts, verdict)
    task: object = None  # the pending round
    resync: Resync | None = None

    @property
    def verdicts(self):
        return [verdict for _, verdict in self.rounds]

    @property
    def tokens(self):
        return [token for verdict in self.verdicts for token in verdict.tokens]

    @property
    def text(self):
        return "".join(verdict.text for verdict in self.verdicts)

    @property
    def done(self):
        return self.resync is not None or bool(self.rounds and self.verdicts[-1].finish)

    def true_drafts(self, count=K):
        return self.expected[len(self.tokens) :][:count]


class Harness:
    """A new verifier on an engine that earlier tests may have used. Time passes only by ``now``."""

    def __init__(self, config, loaded, model):
        self.verifier = build_verifier(config, loaded, "inc-1")
        self.engine = loaded.engine
        self.model = model
        self.grammars = build_grammar_compiler(loaded)
        self.sessions = {}
        self.reports = []
        self.now = 0.0
        self.rng = random.Random(0)

    def expected(self, prompt, sampling, choice=0):
        grammar = sampling.grammar and self.grammars.state(sampling.grammar, ())
        sampling = replace(sampling, max_tokens=min(sampling.max_tokens, CONTEXT - len(prompt)))
        return reference_tokens(self.model, prompt, sampling, choice=choice, grammar=grammar)

    def open(self, prompt, sampling, *, num_committed=0, expected=None, **fields):
        """``num_committed`` of the expected tokens were committed by another verifier."""
        expected = self.expected(prompt, sampling, fields.get("choice", 0)) if expected is None else expected
        committed = tuple(expected[:num_committed])
        name = f"s{len(self.sessions)}"
        opening = SessionOpen(name, 1, "r1", (*prompt, *committed), len(prompt), sampling, **fields)
        grammar = sampling.grammar and grammar_state(self.grammars, sampling.grammar, committed)
        self.verifier.open(opening, self.now, grammar)
        session = self.sessions[name] = Session(opening, expected[num_committed:])
        return session

    def submit(self, session, drafts=(), **changes):
        next_task = task(session.opening, session.tokens, drafts, round_id=len(session.rounds) + 1)
        session.task = replace(next_task, **changes)
        result = self.verifier.submit("r1", session.task, self.now)
        if result is not None:
            self._receive(result)

    def step(self, meanwhile=lambda: None):
        """Run a step if there is one. ``meanwhile`` is called while it runs."""
        results, report = run_step(self.verifier, self.engine, self.now, meanwhile)
        for item in results:
            self._receive(item)
        if report is not None:
            self.reports.append(report)

    def round(self, session, drafts=()):
        self.submit(session, drafts)
        for _ in range(MAX_STEPS):
            if session.task is None:
                return session.resync or session.verdicts[-1]
            self.step()
        raise AssertionError("the round never ended")

    def spoilt_drafts(self, session):
        """Up to K of the true tokens, a fifth of them wrong."""
        drafts = session.true_drafts(self.rng.randint(0, K))
        return [token if self.rng.random() < 0.8 else (token + 1) % 256 for token in drafts]

    def finish(self, *sessions, drafter=None):
        """Run the sessions to their end. Each sits out a fifth of the steps, as when its drafts are late."""
        for _ in range(MAX_STEPS):
            for session in sessions:
                if session.done:
                    self.release(session)
                elif session.task is None and self.rng.random() < 0.8:
                    self.submit(session, (drafter or self.spoilt_drafts)(session))
            if all(session.done for session in sessions):
                return
            self.step()
        raise AssertionError("the sessions never finished")

    def release(self, session):
        self.verifier.release(session.opening.session_id, 1)

    def close(self):
        self.verifier.drop_router("r1")
        self.step()

    def _receive(self, result):
        session = self.sessions[result.fence.session_id]
        if isinstance(result.outcome, Resync):
            session.resync = result.outcome
        else:
            session.rounds.append((session.task.proposal.tokens, result.outcome))
        if not result.continues:
            session.task = None
