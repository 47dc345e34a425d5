"""CPU seconds that two parts of a session's round take, as JSON: for ``bench.rounds``, which runs it in each checkout.

*Payoff* is what ``auto`` does for a session among 64: choosing K, and learning from the verdict. *Mapping* is of the
four messages of a round, from nouns to protobuf and back, as all three processes do it together.
"""

from __future__ import annotations

import importlib
import json
import random
import time
from pathlib import Path
from typing import Any

import paceline

SESSIONS, ROUNDS, K = 64, 100, 8
REBUILT = (Path(paceline.__file__).parent / "rounds").exists()  # else from before, when these modules lay elsewhere


def module(package: str, name: str, *, before: str = "speculation") -> Any:
    return importlib.import_module(f"paceline.{package if REBUILT else before}.{name}")


def payoff_seconds() -> float:
    """With steps whose rows are cheap, as a GPU's are, so that every round asks."""
    payoff = module("rounds", "payoff")
    curve = module("rounds", "cost").CostCurve([(1, 0.02), (512, 0.03)])
    cohorts, record = module("rounds", "cohorts").Cohorts(draft_deadline_s=0.1, curve=curve), payoff.DrafterRecord()
    sessions = {str(number): payoff.Payoff(record) for number in range(SESSIONS)}
    for name in sessions:
        cohorts.begin(name, 0.0, None, alone=False)
    cohorts.draft_s.add(0.002)
    cohorts.observe_commit(3, 0.0)
    luck = iter(random.Random(1).choices(range(5), k=SESSIONS * ROUNDS))  # noqa: S311  # which drafts are accepted
    began = time.process_time()
    for _ in range(ROUNDS):
        cohorts.observe_step(SESSIONS, 5 * SESSIONS, 0.026)
        for name, session in sessions.items():
            load = cohorts.load(name)
            k = session.choose(K, load)
            if not REBUILT:
                session.prices(k, load)
            assert k, "a round that asks for nothing costs less"
            session.observe(
                asked=k, drafted=k, verified=k, accepted=min(k, next(luck)), draft_s=0.002, missed=False,
                load=cohorts.load(name),
            )  # fmt: skip
    return (time.process_time() - began) / SESSIONS / ROUNDS


def mapping_seconds() -> float:
    """Of a round with four drafts, of which two are accepted."""
    nouns, wire = module("nouns", "messages"), module("nouns", "wire", before="runtime")
    fence, timing = nouns.Fence("s" * 34, "i" * 32, 1, 2, 300, bytes(8)), nouns.Timing(1, 2, 3)
    proposal = nouns.Proposal((5, 6, 7, 8), "ngram", "copies")
    verdict = nouns.Verdict((5, 6, 9), tuple(map(nouns.TokenSource, (1, 1, 2))), 4, 2, "a b c")
    question, drafts = nouns.DraftTask(fence, (1, 2, 3), 297, 4), nouns.DraftResult(fence, proposal, timing)
    task, result = nouns.VerifyTask(fence, proposal), nouns.VerifyResult(fence, verdict, timing)
    began = time.process_time()
    for _ in range(SESSIONS * ROUNDS):
        wire.from_draft_task(wire.to_draft_task(question))
        wire.from_draft_result(wire.to_draft_result(drafts))
        wire.from_verify_task(wire.to_verify_task(task))
        wire.from_verify_result(wire.to_verify_result(result))
    return (time.process_time() - began) / SESSIONS / ROUNDS


if __name__ == "__main__":
    print(json.dumps({"payoff": payoff_seconds(), "mapping": mapping_seconds()}))
