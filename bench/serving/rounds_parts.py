"""Prints the CPU seconds of two parts of one session's round as JSON.

- ``controller``: choosing the draft length in ``auto`` mode and learning from the verdict, among 64 sessions.
- ``protobuf``: converting a round's four messages to protobuf and back, summed over the three services.

``bench rounds`` runs this script against each checkout. It must therefore import nothing from ``bench``, and work with
every layout of ``paceline`` since commit 82cfeeb.
"""

from __future__ import annotations

import importlib
import json
import random
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import paceline

NUM_SESSIONS = 64
ROUNDS_PER_SESSION = 100
MAX_DRAFT_TOKENS = 8
DRAFT_S = 0.002
SESSION_IDS = [str(index) for index in range(NUM_SESSIONS)]
RunRound = Callable[[str, int], int]
"""Takes a session id and the number of draft tokens that the target would accept. Returns the chosen draft length."""


def _import(name: str) -> Any:
    return importlib.import_module(f"paceline.{name}")


def _exists(path: str) -> bool:
    return (Path(paceline.__file__).parent / path).exists()


def _import_moved(package: str, module: str) -> Any:
    """Import a module from ``package``, or from ``rounds``, where older checkouts have it."""
    return _import(f"rounds.{module}" if _exists(f"rounds/{module}.py") else f"{package}.{module}")


def _controller_round(cohorts: Any) -> RunRound:
    module = _import_moved("speculation", "controller")
    stats = module.DrafterStats()
    controllers = {session_id: module.SpeculationController(stats) for session_id in SESSION_IDS}

    def run_round(session_id: str, num_acceptable: int) -> int:
        k: int = controllers[session_id].next_round(MAX_DRAFT_TOKENS, stats.prices(cohorts.costs))
        controllers[session_id].observe(module.DraftedRound(DRAFT_S, k, min(k, num_acceptable)), cohorts.costs)
        return k

    return run_round


def _payoff_round(cohorts: Any) -> RunRound:
    """The equivalent of ``_controller_round`` in 82cfeeb, whose controller is ``rounds.payoff``."""
    module = _import("rounds.payoff")
    record = module.DrafterRecord()
    controllers = {session_id: module.Payoff(record) for session_id in SESSION_IDS}
    cohorts.observe_commit(3, 0.0)

    def run_round(session_id: str, num_acceptable: int) -> int:
        k: int = controllers[session_id].choose(MAX_DRAFT_TOKENS, cohorts.load(session_id))
        controllers[session_id].observe(
            asked=k,
            drafted=k,
            verified=k,
            accepted=min(k, num_acceptable),
            draft_s=DRAFT_S,
            missed=False,
            load=cohorts.load(session_id),
        )
        return k

    return run_round


def controller_cpu_s() -> float:
    # Extra rows are cheap on this curve, as on a GPU, so that every round speculates.
    curve = _import_moved("speculation", "cost").CostCurve([(1, 0.02), (512, 0.03)])
    cohorts = _import_moved("router.rounds", "cohorts").Cohorts(draft_deadline_s=0.1, curve=curve)
    for session_id in SESSION_IDS:
        if hasattr(cohorts, "begin_round"):
            cohorts.begin_round(session_id, 0.0, None, is_prefill=False)
        else:
            cohorts.begin(session_id, 0.0, None, alone=False)
    cohorts.draft_s.add(DRAFT_S)
    run_round = _payoff_round(cohorts) if _exists("rounds/payoff.py") else _controller_round(cohorts)
    acceptable = iter(random.Random(1).choices(range(5), k=NUM_SESSIONS * ROUNDS_PER_SESSION))  # noqa: S311
    started = time.process_time()
    for _ in range(ROUNDS_PER_SESSION):
        cohorts.observe_step(NUM_SESSIONS, 5 * NUM_SESSIONS, 0.026)
        for session_id in SESSION_IDS:
            num_draft_tokens = run_round(session_id, next(acceptable))
            assert num_draft_tokens, "a round without speculation would understate the cost"
    return (time.process_time() - started) / NUM_SESSIONS / ROUNDS_PER_SESSION


def protobuf_cpu_s() -> float:
    """Time a round with four draft tokens, of which two are accepted."""
    package = "types" if _exists("types/messages.py") else "nouns"
    messages = _import(f"{package}.messages")
    wire = _import(f"{package}.wire")
    fence = messages.Fence("s" * 34, "i" * 32, 1, 2, 300, bytes(8))
    timing = messages.Timing(1, 2, 3)
    proposal = messages.Proposal((5, 6, 7, 8), "ngram", "copies")
    verdict = messages.Verdict((5, 6, 9), tuple(map(messages.TokenSource, (1, 1, 2))), 4, 2, "a b c")
    draft_task = messages.DraftTask(fence, (1, 2, 3), 297, 4)
    draft_result = messages.DraftResult(fence, proposal, timing)
    verify_task = messages.VerifyTask(fence, proposal)
    verify_result = messages.VerifyResult(fence, verdict, timing)
    started = time.process_time()
    for _ in range(NUM_SESSIONS * ROUNDS_PER_SESSION):
        wire.from_draft_task(wire.to_draft_task(draft_task))
        wire.from_draft_result(wire.to_draft_result(draft_result))
        wire.from_verify_task(wire.to_verify_task(verify_task))
        wire.from_verify_result(wire.to_verify_result(verify_result))
    return (time.process_time() - started) / NUM_SESSIONS / ROUNDS_PER_SESSION


if __name__ == "__main__":
    print(json.dumps({"controller": controller_cpu_s(), "protobuf": protobuf_cpu_s()}))
