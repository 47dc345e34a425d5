"""CPU seconds that two parts of a session's round take, as JSON: for ``bench rounds``, which runs it in each checkout.

*Payoff* is what ``auto`` does for a session among 64: choosing K, and learning from the verdict. *Mapping* is of the
four messages of a round, from dataclasses to protobuf and back, as all three processes do it together.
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

SESSIONS, ROUNDS, K = 64, 100, 8
NAMES = [str(number) for number in range(SESSIONS)]
REBUILT = (Path(paceline.__file__).parent / "rounds").exists()  # else from before, when these modules lay elsewhere


def module(package: str, name: str, *, before: str = "speculation") -> Any:
    return importlib.import_module(f"paceline.{package if REBUILT else before}.{name}")


def _controller_round(cohorts: Any) -> Callable[[str, int], int]:
    control = module("rounds", "controller")
    stats = control.DrafterStats()
    controllers = {name: control.SpeculationController(stats) for name in NAMES}

    def one_round(name: str, acceptable: int) -> int:
        k: int = controllers[name].next_round(K, stats.prices(cohorts.costs))
        controllers[name].observe(control.DraftedRound(0.002, k, min(k, acceptable)), cohorts.costs)
        return k

    return one_round


def _payoff_round(cohorts: Any) -> Callable[[str, int], int]:
    """The same in released checkouts."""
    payoff = module("rounds", "payoff")
    record = payoff.DrafterRecord()
    sessions = {name: payoff.Payoff(record) for name in NAMES}
    cohorts.observe_commit(3, 0.0)

    def one_round(name: str, acceptable: int) -> int:
        session, load = sessions[name], cohorts.load(name)
        k: int = session.choose(K, load)
        if not REBUILT:
            session.prices(k, load)
        session.observe(
            asked=k,
            drafted=k,
            verified=k,
            accepted=min(k, acceptable),
            draft_s=0.002,
            missed=False,
            load=cohorts.load(name),
        )
        return k

    return one_round


def payoff_seconds() -> float:
    """With steps whose rows are cheap, as a GPU's are, so that every round asks."""
    curve = module("rounds", "cost").CostCurve([(1, 0.02), (512, 0.03)])
    cohorts = module("rounds", "cohorts").Cohorts(draft_deadline_s=0.1, curve=curve)
    begin_round = getattr(cohorts, "begin_round", None) or cohorts.begin  # its name in released checkouts
    for name in NAMES:
        begin_round(name, 0.0, None, alone=False)
    cohorts.draft_s.add(0.002)
    one_round = _controller_round(cohorts) if hasattr(cohorts, "costs") else _payoff_round(cohorts)
    luck = iter(random.Random(1).choices(range(5), k=SESSIONS * ROUNDS))  # noqa: S311  # which drafts are accepted
    began = time.process_time()
    for _ in range(ROUNDS):
        cohorts.observe_step(SESSIONS, 5 * SESSIONS, 0.026)
        for name in NAMES:
            asked = one_round(name, next(luck))
            assert asked, "a round that asks for nothing costs less"
    return (time.process_time() - began) / SESSIONS / ROUNDS


def mapping_seconds() -> float:
    """Of a round with four drafts, of which two are accepted."""
    package = "types" if (Path(paceline.__file__).parent / "types").exists() else "nouns"
    messages, wire = module(package, "messages"), module(package, "wire", before="runtime")
    fence, timing = messages.Fence("s" * 34, "i" * 32, 1, 2, 300, bytes(8)), messages.Timing(1, 2, 3)
    proposal = messages.Proposal((5, 6, 7, 8), "ngram", "copies")
    verdict = messages.Verdict((5, 6, 9), tuple(map(messages.TokenSource, (1, 1, 2))), 4, 2, "a b c")
    question, drafts = messages.DraftTask(fence, (1, 2, 3), 297, 4), messages.DraftResult(fence, proposal, timing)
    task, result = messages.VerifyTask(fence, proposal), messages.VerifyResult(fence, verdict, timing)
    began = time.process_time()
    for _ in range(SESSIONS * ROUNDS):
        wire.from_draft_task(wire.to_draft_task(question))
        wire.from_draft_result(wire.to_draft_result(drafts))
        wire.from_verify_task(wire.to_verify_task(task))
        wire.from_verify_result(wire.to_verify_result(result))
    return (time.process_time() - began) / SESSIONS / ROUNDS


if __name__ == "__main__":
    print(json.dumps({"payoff": payoff_seconds(), "mapping": mapping_seconds()}))
