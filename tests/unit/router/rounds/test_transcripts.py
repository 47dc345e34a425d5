"""Runs the interaction scripts in ``tests/unit/router/rounds/transcripts`` against the router's round state machine."""

import shlex
from array import array
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import pytest
from paceline.common.types.capabilities import VLLM, Capabilities
from paceline.common.types.draft_tree import DraftTree, Paths, pack_fractions
from paceline.common.types.errors import InvalidRequest, Overloaded, PacelineError, StaleLease, Unavailable
from paceline.common.types.messages import (
    GRAMMAR,
    HEAD,
    DraftResult,
    DraftTask,
    Finish,
    FinishReason,
    PrefixDigest,
    Proposal,
    Proposer,
    Resync,
    ResyncReason,
    StepReport,
    TokenSource,
    Verdict,
    VerifyResult,
    VerifyTask,
)
from paceline.common.types.params import SamplingParams, SpeculationMode, SpeculationParams, VerificationMode
from paceline.common.types.requests import Committed, Completed, Event, Started
from paceline.common.types.workers import ComputeResources, DrafterInfo, DraftInfo, HeadInfo, Side, VerifierInfo
from paceline.router.rounds.actions import Open, RoundObserver
from paceline.router.rounds.policy import RoundPolicy
from paceline.router.rounds.rounds import Rounds
from paceline.router.rounds.sessions.session import SessionSpec
from paceline.router.rounds.workers.table import Workers
from paceline.speculation.steering import Restriction, Scope, Steering

from tests.support.packed_drafts import commit_rows, path_after
from tests.support.transcripts import check
from tests.support.tree_updates import TreeUpdate, join_paths, trees_of, updates_of
from tests.unit.router.router_workers import VLLM_CAPABILITIES

SCRIPTS = sorted((Path(__file__).parent / "transcripts").glob("*.txt"))
MODEL = "m"
REFUSALS: dict[str, PacelineError] = {
    "full": Overloaded("full", retry_after_s=1),
    "draining": Overloaded("verifier is draining and accepts no new sessions", retry_after_s=1),  # as released
    "gone": Unavailable("gone"),
    "invalid": InvalidRequest("x", expected="y", got="z"),
    "stale": StaleLease("held elsewhere"),
}


class Router:
    """Drives ``Rounds`` with scripted workers and clients.

    Times are seconds and tokens are small integers. Commands, with optional arguments in brackets:

        verifier NAME [class=C] [max_sessions=N] [engine=vllm] [k=N]    a verifier connects; likewise ``drafter NAME``
                 [step=SECONDS]                 its step time
                 [credit=N]                     the most rounds that it runs for one task
                 [head=MODEL]                   its own drafter
        drafter NAME [ahead] [host=NAME]        it can draft ahead; it shares the GPU of this verifier
                 [lookups]                      it has no model
        guardrail K                             a guardrail limits all drafters
        draining NAME | lost NAME               a worker starts draining, or disconnects
        submit ID [mode=fixed] [k=3] [prompt=1,2,3] [committed=8,9] [epoch=5] [max_tokens=100] [deadline=T]
                  [relaxed=0.5] [progress=SECONDS]              with k=0, the request sets no K
                  [verification=rejection]
        opened ID [draft]                       the verifier, or the draft worker, opened the session
        refused ID WHY [draft]                  the open failed: full, draining, gone, invalid, stale
        drafts ID TOKENS… | none | resync       the response to the last draft request
        tree ID PATHS…                          a tree at the end of the text, as in 4,5,6 4,9
        verdict ID TOKENS… [end] | none | resync WHY    the response to the last round; ``again`` repeats it
                 [on] [lost]                    the verifier decodes on; the verdict does not arrive
                 [timed]                        its step is reported, and took 8 ms
                 [step=ID] [sessions=N]         or else, what its report says
        heartbeat NAME IDs…                     the sessions with a round on that verifier
        step NAME                               the verifier reports a step without results
        behind ID | caught-up ID | cancel ID    client backpressure and cancellation
        wait SECONDS                            advance the clock
    """

    def __init__(self, *observers: RoundObserver, max_lookup_tokens: int = 0) -> None:
        self.now, self.connections = 0.0, 0
        self.rounds = Rounds(
            RoundPolicy(
                draft_deadline_s=0.1,
                default_draft_tokens=4,
                heartbeat_timeout_s=5.0,
                max_lookup_tokens=max_lookup_tokens,
            ),
            Workers(draft_deadline_s=0.1, breaker_max_s=1.0),
            observers=observers,
        )
        self.openings: dict[tuple[str, Side], Open] = {}
        self.draft_requests: dict[str, tuple[str, DraftTask]] = {}
        self.tasks: dict[str, tuple[str, VerifyTask]] = {}
        self.trees: dict[tuple[str, int], TreeUpdate] = {}  # the latest, by session and lease epoch
        self.last: tuple[str, VerifyResult] | None = None

    def play(self, command: str) -> list[str]:
        """Run one command and return its transcript lines."""
        name, *arguments = shlex.split(command)
        options = dict(argument.split("=") for argument in arguments if "=" in argument)
        words = [argument for argument in arguments if "=" not in argument]
        handler: Callable[..., list[str] | None] = getattr(self, "do_" + name.replace("-", "_"))
        return [*(handler(*words, **options) or ()), *self.drain_actions()]

    def drain_actions(self) -> list[str]:
        lines = []
        while actions := self.rounds.take_actions():
            for call in actions.opens:
                self.openings[call.opening.session_id, call.side] = call
                size = len(call.opening.tokens)
                lines.append(
                    f"open {call.opening.session_id} on {call.address}, epoch {call.opening.lease_epoch}, {size} tokens"
                )
            for address, draft_requests in actions.drafts.items():
                for draft_request in draft_requests:
                    self.draft_requests[draft_request.fence.session_id] = address, draft_request
                    new = ",".join(map(str, draft_request.appended)) or "nothing"
                    session_id = draft_request.fence.session_id
                    lines.append(f"ask {address} for {draft_request.max_draft_tokens} of {session_id}, new: {new}")
                    if draft_request.tree_interval_us:
                        lines[-1] += f"; a tree every {draft_request.tree_interval_us / 1e6:g} s"
            for address, steps in actions.commits.items():
                commits = (commit for step in steps for commit in commit_rows(step))
                lines += [
                    f"tell {address}: {one.session_id} has {_text(one.tokens)} at {one.position}" for one in commits
                ]
            for address, batches in actions.trees.items():
                updates = [update for trees in batches for update in updates_of(trees)]
                self.trees.update(((update.session_id, update.lease_epoch), update) for update in updates)
                lines += [f"buffer on {address}: {_tree(update)}" for update in updates]
            for address, tasks in actions.verifies.items():
                self.tasks.update((task.fence.session_id, (address, task)) for task in tasks)
                lines.append(f"verify on {address}: " + ", ".join(map(_task, tasks)))
            lines += [f"{session_id}: {_event(event)}" for session_id, event in actions.events]
            lines += [
                f"release {release.session_id} on {release.address}, epoch {release.lease_epoch}"
                for release in actions.releases
            ]
        return lines

    # Workers.

    def do_verifier(self, name: str, max_sessions: str = "0", **options: str) -> None:
        info = VerifierInfo(
            f"{name}#1",
            MODEL,
            "f",
            options.get("class", "c"),
            vocab_size=100,
            context_length=200,
            tokenizer_fingerprint="",
            max_sessions=int(max_sessions),
            max_draft_tokens=int(options.get("k", 0)),
            capabilities=VLLM_CAPABILITIES if options.get("engine") == VLLM else Capabilities(),
            cost_curve=((1, float(options["step"])),) if "step" in options else (),
            resources=_resources(name),
            max_credit=int(options.get("credit", 1)),
            head=HeadInfo(options["head"], "h") if "head" in options else None,
        )
        self.connections += 1
        self.rounds.verifier_up(name, info, f"r.{self.connections}", self.now)

    def do_drafter(self, name: str, *features: str, host: str = "") -> None:
        self.connections += 1
        drafter = DrafterInfo("ngram", model_id="ngram" * ("lookups" in features), drafts_ahead="ahead" in features)
        info = DraftInfo(f"{name}#1", (drafter,), "ngram", resources=_resources(host or name))
        self.rounds.draft_worker_up(name, info, f"r.{self.connections}", self.now)

    def do_draining(self, name: str) -> None:
        verifier = name in self.rounds.workers.verifiers
        drain = self.rounds.verifier_draining if verifier else self.rounds.draft_worker_draining
        drain(name, self.now)

    def do_lost(self, name: str) -> None:
        down = self.rounds.verifier_down if name in self.rounds.workers.verifiers else self.rounds.draft_worker_down
        down(name, self.now)

    def do_heartbeat(self, name: str, *session_ids: str) -> None:
        self.rounds.heartbeat(name, session_ids, self.now)

    def do_step(self, name: str) -> None:
        self.rounds.on_verdicts(name, [], StepReport(1, 1, 256), self.now)

    def do_guardrail(self, max_k: str) -> None:
        self.rounds.steer(Steering((Restriction(Scope(), int(max_k)),)), self.now)

    # Clients.

    def do_submit(self, session_id: str, **options: str) -> None:
        spec = SessionSpec(
            session_id,
            _tokens(options.get("prompt", "1,2,3")),
            SamplingParams(
                max_tokens=int(options.get("max_tokens", 100)),
                relaxed_acceptance=float(options["relaxed"]) if "relaxed" in options else None,
                verification_mode=VerificationMode[options.get("verification", "agreement").upper()],
            ),
            SpeculationParams(SpeculationMode[options.get("mode", "fixed").upper()], int(options.get("k", 3)) or None),
            committed=_tokens(options.get("committed", "")),
            lease_epoch=int(options.get("epoch", 0)),
            deadline=float(options.get("deadline", 1000)),
            progress_timeout_s=float(options.get("progress", "inf")),
        )
        self.rounds.submit(spec, self.rounds.workers.resolve(MODEL), self.now, self.ticket_for(options))

    def ticket_for(self, options):
        return None

    def do_cancel(self, session_id: str) -> None:
        self.rounds.cancel(session_id, self.now)

    def do_behind(self, session_id: str) -> None:
        self.rounds.set_backpressure(session_id, self.now, backpressured=True)

    def do_caught_up(self, session_id: str) -> None:
        self.rounds.set_backpressure(session_id, self.now, backpressured=False)

    # Worker responses.

    def do_opened(self, session_id: str, side: str = "verifier") -> None:
        call = self.openings[session_id, Side(side)]
        self.rounds.opened(call, f"{call.address}#1", self.now)

    def do_refused(self, session_id: str, reason: str, side: str = "verifier") -> None:
        self.rounds.open_failed(self.openings[session_id, Side(side)], REFUSALS[reason], self.now)

    def do_drafts(self, session_id: str, *response: str) -> None:
        address, draft_request = self.draft_requests[session_id]
        outcome: Proposal | Resync = Resync(ResyncReason.UNKNOWN_SESSION)
        if response != ("resync",):
            outcome = Proposal(tuple(int(word) for word in response if word != "none"), "ngram", "copies")
        self.rounds.on_drafts(address, [DraftResult(draft_request.fence, outcome)], self.now)

    def do_tree(self, session_id: str, *texts: str) -> None:
        _, request = self.draft_requests[session_id]
        tokens = [array("I", _tokens(text)) for text in texts]
        packed = join_paths(tokens, [pack_fractions([0.8] * len(path)) for path in tokens])
        paths = Paths("model", "small", request.max_draft_tokens, *packed)
        tree = DraftTree(len(self.rounds.sessions[session_id].tokens), (paths,), draft_step_us=1000)
        update = TreeUpdate(session_id, request.fence.lease_epoch, request.fence.round_id, tree)
        self.rounds.relay_trees(trees_of([update]))

    def do_hits(self) -> list[str]:
        counters = self.rounds.counters
        results = f"{counters.ahead_hits} hits, {counters.ahead_misses} misses, {counters.ahead_absent} absent"
        return [f"{results}; {counters.hidden_draft_us} us hidden"]

    def do_verdict(self, session_id: str, *response: str, step: str = "0", sessions: str = "0") -> None:
        address, task = self.tasks[session_id]
        if response == ("again",):
            assert self.last is not None
        elif response[0] == "resync":
            self.last = address, VerifyResult(task.fence, Resync(ResyncReason[response[1].upper()]))
        else:
            self.last = (
                address,
                VerifyResult(task.fence, verdict := self._verify(task, response), continues="on" in response),
            )
            if "on" in response:
                text = [*self.rounds.sessions[session_id].tokens, *verdict.tokens]
                fence = replace(task.fence, round_id=task.fence.round_id + 1, base_len=len(text))
                self.tasks[session_id] = address, VerifyTask(replace(fence, prefix_digest=PrefixDigest(text).value))
        if "lost" not in response:
            report = StepReport(1, 1, 1, 8000) if "timed" in response else StepReport(int(step), int(sessions))
            self.rounds.relay_commits([self.last[1]], report)
            self.rounds.on_verdicts(self.last[0], [self.last[1]], report, self.now)

    def _verify(self, task: VerifyTask, words: tuple[str, ...]) -> Verdict:
        """A round without drafts of its own takes them from the latest tree."""
        session = self.rounds.sessions.get(task.fence.session_id)
        update = self.trees.get((task.fence.session_id, task.fence.lease_epoch))
        if task.proposal.tokens or session is None or update is None or {GRAMMAR, HEAD} & set(words):
            return _verdict(task, words)
        for paths in update.tree.proposers:
            path = path_after(paths, session.tokens[update.tree.position :]).prefix(paths.max_draft_tokens)
            if path.tokens:
                return replace(
                    _verdict(replace(task, proposal=path), words),
                    tree_id=update.id,
                    proposer=Proposer(paths.drafter, paths.proposer_model_id),
                    confidences=pack_fractions(path.confidence),
                )
        return _verdict(task, words)

    # Time.

    def do_wait(self, seconds: str) -> list[str]:
        end, lines = self.now + float(seconds), []
        while (at := self.rounds.next_deadline()) is not None and at <= end:
            self.now = max(self.now, at)
            self.rounds.tick(self.now)
            lines += [f"{self.now:.2f} s: {line}" for line in self.drain_actions()]
        self.now = end
        return lines

    def do_phases(self) -> list[str]:
        return [f"{name} is {session.phase.value}" for name, session in self.rounds.sessions.items()]


def _tokens(text: str) -> tuple[int, ...]:
    return tuple(int(word) for word in text.split(",") if word)


def _text(tokens: Sequence[int]) -> str:
    return ",".join(map(str, tokens))


def _resources(host: str) -> ComputeResources:
    return ComputeResources(host, gpus=frozenset({host}))


def _tree(update: TreeUpdate) -> str:
    first_paths = " and ".join(_text(path_after(paths, ()).tokens) for paths in update.tree.proposers)
    return f"{update.session_id} tree {update.id} at {update.tree.position} with {first_paths or 'no drafts'}"


def _verdict(task: VerifyTask, words: tuple[str, ...]) -> Verdict:
    """Build the verdict of a target that generates these tokens. ``end`` finishes; ``grammar`` or ``head`` drafted."""
    tokens = tuple(int(word) for word in words if word.isdigit())
    finish = Finish(FinishReason.STOP) if "end" in words else None
    if not tokens:
        return Verdict((), (), 0, 0)
    if drafter := next((word for word in words if word in {GRAMMAR, HEAD}), ""):
        sources = (*(TokenSource.ACCEPTED,) * (len(tokens) - 1), TokenSource.BONUS)
        return Verdict(tokens, sources, len(tokens) - 1, len(tokens) - 1, finish=finish, drafter=drafter)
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
    credit = f" and credit {task.credit}" * (task.credit > 1 or task.is_update) + " (update)" * task.is_update
    return f"{task.fence.session_id} round {task.fence.round_id} at {task.fence.base_len} with {drafts}{credit}"


def _event(event: Event | PacelineError) -> str:
    match event:
        case Started():
            return f"started in class {event.numerics_class}" + (", another" if event.class_changed else "")
        case Committed():
            sources = " ".join(source.name.lower() for source in event.verdict.sources)
            return f"{','.join(map(str, event.verdict.tokens))} at {event.index}, {sources}"
        case Completed():
            stats = event.stats
            summary = f"{stats.rounds} rounds, {stats.missed_drafts} drafts missed"
            return f"complete: {event.completion_tokens} tokens in {summary}"
        case _:
            return f"{type(event).__name__}: {event}"


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda script: script.stem)
def test_script(script: Path, request: pytest.FixtureRequest) -> None:
    check(script, Router().play, rewrite=request.config.getoption("--rewrite"))
