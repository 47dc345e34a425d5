"""The rounds of a router, event by event: see ``tests/scripts/rounds``."""

from __future__ import annotations

import shlex
from collections.abc import Callable
from pathlib import Path

import pytest
from paceline.nouns.errors import InvalidRequest, Overloaded, PacelineError, StaleLease, Unavailable
from paceline.nouns.messages import (
    GRAMMAR,
    DraftResult,
    DraftTask,
    Finish,
    FinishReason,
    Proposal,
    Resync,
    ResyncReason,
    StepReport,
    TokenSource,
    Verdict,
    VerifyResult,
    VerifyTask,
)
from paceline.nouns.params import SamplingParams, SpeculationMode, SpeculationParams
from paceline.nouns.requests import Committed, Completed, Event, Started
from paceline.nouns.workers import DrafterInfo, DraftInfo, Side, VerifierInfo
from paceline.rounds.rounds import Open, Policy, Rounds, SessionSpec
from paceline.rounds.workers import Workers

from tests.scripts import check

SCRIPTS = sorted((Path(__file__).parent / "rounds").glob("*.txt"))
MODEL = "m"
REFUSALS: dict[str, PacelineError] = {
    "full": Overloaded("full", retry_after_s=1),
    "gone": Unavailable("gone"),
    "invalid": InvalidRequest("x", expected="y", got="z"),
    "stale": StaleLease("held elsewhere"),
}


class Router:
    """Rounds between workers that do as a script says.

    Times are seconds, tokens small numbers. Commands, with what may be left out in brackets:

        verifier NAME [class=C] [room=N]        is up; likewise ``drafter NAME``
        leaving NAME                            it says that it is leaving
        lost NAME                               its connection is
        submit ID [mode=fixed] [k=3] [prompt=1,2,3] [committed=8,9] [epoch=5] [most=100] [deadline=T]
        opened ID [draft]                       the verifier, or the draft worker, opened it
        refused ID WHY [draft]                  it did not: full, gone, invalid, stale
        drafts ID TOKENS… | none | resync       the answer to its last question
        verdict ID TOKENS… [end] | none | resync WHY    the answer to its last round; ``again`` repeats the last one
        heartbeat NAME IDs…                     the rounds a verifier has
        behind ID | caught-up ID | cancel ID    what its client does
        wait SECONDS                            time passes
    """

    def __init__(self) -> None:
        self.now, self.connections = 0.0, 0
        self.rounds = Rounds(
            Policy(draft_deadline_s=0.1, default_k=4, silence_s=5.0), Workers(draft_deadline_s=0.1, breaker_max_s=1.0)
        )
        self.openings: dict[tuple[str, Side], Open] = {}
        self.questions: dict[str, tuple[str, DraftTask]] = {}
        self.tasks: dict[str, tuple[str, VerifyTask]] = {}
        self.last: tuple[str, VerifyResult] | None = None

    def play(self, command: str) -> list[str]:
        """Do what a line says; what came of it."""
        name, *arguments = shlex.split(command)
        given = dict(each.split("=") for each in arguments if "=" in each)
        words = [each for each in arguments if "=" not in each]
        act: Callable[..., list[str] | None] = getattr(self, "do_" + name.replace("-", "_"))
        return [*(act(*words, **given) or ()), *self.look()]

    def look(self) -> list[str]:
        lines = []
        while ready := self.rounds.ready():
            for call in ready.opens:
                self.openings[call.opening.session_id, call.side] = call
                held = len(call.opening.tokens)
                lines.append(
                    f"open {call.opening.session_id} on {call.address}, epoch {call.opening.lease_epoch}, {held} tokens"
                )
            for address, questions in ready.drafts.items():
                for question in questions:
                    self.questions[question.fence.session_id] = address, question
                    new = ",".join(map(str, question.appended)) or "nothing"
                    lines.append(
                        f"ask {address} for {question.max_draft_tokens} of {question.fence.session_id}, new: {new}"
                    )
            for address, tasks in ready.verifies.items():
                self.tasks.update((task.fence.session_id, (address, task)) for task in tasks)
                lines.append(f"verify on {address}: " + ", ".join(map(_task, tasks)))
            lines += [f"{session_id}: {_event(event)}" for session_id, event in ready.events]
            lines += [
                f"release {each.session_id} on {each.address}, epoch {each.lease_epoch}" for each in ready.releases
            ]
        return lines

    # Workers.

    def do_verifier(self, name: str, room: str = "0", **known: str) -> None:
        info = VerifierInfo(
            f"{name}#1", MODEL, "f", known.get("class", "c"), vocab_size=100, context_length=200,
            tokenizer_fingerprint="", max_sessions=int(room),
        )  # fmt: skip
        self.connections += 1
        self.rounds.verifier_up(name, info, f"r.{self.connections}", self.now)

    def do_drafter(self, name: str) -> None:
        self.connections += 1
        info = DraftInfo(f"{name}#1", (DrafterInfo("ngram"),), "ngram")
        self.rounds.draft_worker_up(name, info, f"r.{self.connections}", self.now)

    def do_leaving(self, name: str) -> None:
        verifier = name in self.rounds.workers.verifiers
        leaving = self.rounds.verifier_leaving if verifier else self.rounds.draft_worker_leaving
        leaving(name, self.now)

    def do_lost(self, name: str) -> None:
        down = self.rounds.verifier_down if name in self.rounds.workers.verifiers else self.rounds.draft_worker_down
        down(name, self.now)

    def do_heartbeat(self, name: str, *held: str) -> None:
        self.rounds.heartbeat(name, held, self.now)

    # Clients.

    def do_submit(self, session_id: str, **given: str) -> None:
        spec = SessionSpec(
            session_id,
            _tokens(given.get("prompt", "1,2,3")),
            SamplingParams(max_tokens=int(given.get("most", 100))),
            SpeculationParams(SpeculationMode[given.get("mode", "fixed").upper()], int(given.get("k", 3))),
            committed=_tokens(given.get("committed", "")),
            lease_epoch=int(given.get("epoch", 0)),
            deadline=float(given.get("deadline", 1000)),
        )
        self.rounds.submit(spec, self.rounds.workers.resolve(MODEL), self.now)

    def do_cancel(self, session_id: str) -> None:
        self.rounds.cancel(session_id, self.now)

    def do_behind(self, session_id: str) -> None:
        self.rounds.behind(session_id, self.now, behind=True)

    def do_caught_up(self, session_id: str) -> None:
        self.rounds.behind(session_id, self.now, behind=False)

    # Answers.

    def do_opened(self, session_id: str, side: str = "verifier") -> None:
        call = self.openings[session_id, Side(side)]
        self.rounds.opened(call, f"{call.address}#1", self.now)

    def do_refused(self, session_id: str, why: str, side: str = "verifier") -> None:
        self.rounds.not_opened(self.openings[session_id, Side(side)], REFUSALS[why], self.now)

    def do_drafts(self, session_id: str, *answer: str) -> None:
        address, question = self.questions[session_id]
        outcome: Proposal | Resync = Resync(ResyncReason.UNKNOWN_SESSION)
        if answer != ("resync",):
            outcome = Proposal(tuple(int(each) for each in answer if each != "none"), "ngram", "copies")
        self.rounds.drafts(address, [DraftResult(question.fence, outcome)], self.now)

    def do_verdict(self, session_id: str, *answer: str) -> None:
        address, task = self.tasks[session_id]
        if answer == ("again",):
            assert self.last is not None
        elif answer[0] == "resync":
            self.last = address, VerifyResult(task.fence, Resync(ResyncReason[answer[1].upper()]))
        else:
            self.last = address, VerifyResult(task.fence, _verdict(task, answer))
        self.rounds.verdicts(self.last[0], [self.last[1]], StepReport(), self.now)

    # Time.

    def do_wait(self, seconds: str) -> list[str]:
        end, lines = self.now + float(seconds), []
        while (at := self.rounds.next_deadline()) is not None and at <= end:
            self.now = max(self.now, at)
            self.rounds.tick(self.now)
            lines += [f"{self.now:.2f} s: {line}" for line in self.look()]
        self.now = end
        return lines

    def do_phases(self) -> list[str]:
        """Where everybody stands."""
        return [f"{name} is {each.phase.value}" for name, each in self.rounds.sessions.items()]


def _tokens(text: str) -> tuple[int, ...]:
    return tuple(int(each) for each in text.split(",") if each)


def _verdict(task: VerifyTask, words: tuple[str, ...]) -> Verdict:
    """What a target says whose own tokens these are; ``end`` ends the answer, ``grammar`` drafted them itself."""
    tokens = tuple(int(each) for each in words if each.isdigit())
    finish = Finish(FinishReason.STOP) if "end" in words else None
    if not tokens:
        return Verdict((), (), 0, 0)
    if GRAMMAR in words:
        sources = (*(TokenSource.ACCEPTED,) * (len(tokens) - 1), TokenSource.BONUS)
        return Verdict(tokens, sources, len(tokens) - 1, len(tokens) - 1, finish=finish, drafter=GRAMMAR)
    drafted = task.proposal.tokens
    accepted = 0
    while accepted < min(len(drafted), len(tokens)) and drafted[accepted] == tokens[accepted]:
        accepted += 1
    last = TokenSource.TARGET_ONLY
    if drafted:
        last = TokenSource.BONUS if accepted == len(drafted) else TokenSource.CORRECTED
    sources = (*(TokenSource.ACCEPTED,) * accepted, *(last,) * (len(tokens) - accepted))
    return Verdict(tokens, sources, len(drafted), accepted, finish=finish, verifier_model_id=MODEL)


def _task(task: VerifyTask) -> str:
    drafts = ",".join(map(str, task.proposal.tokens)) or "no drafts"
    return f"{task.fence.session_id} round {task.fence.round_id} at {task.fence.base_len} with {drafts}"


def _event(event: Event | PacelineError) -> str:
    match event:
        case Started():
            return f"started in class {event.numerics_class}" + (", another" if event.class_changed else "")
        case Committed():
            sources = " ".join(source.name.lower() for source in event.verdict.sources)
            return f"{','.join(map(str, event.verdict.tokens))} at {event.index}, {sources}"
        case Completed():
            stats = event.stats
            took = f"{stats.rounds} rounds, {stats.missed_drafts} drafts missed"
            return f"complete: {event.completion_tokens} tokens in {took}"
        case _:
            return f"{type(event).__name__}: {event}"


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda script: script.stem)
def test_script(script: Path, request: pytest.FixtureRequest) -> None:
    check(script, Router().play, rewrite=request.config.getoption("--rewrite"))
