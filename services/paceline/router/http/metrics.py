"""Per-response speculation statistics, in vLLM's format, which benchmarks read, and in Paceline's fuller one."""

from collections import Counter
from dataclasses import asdict, dataclass, field
from itertools import chain
from typing import Any

from paceline.common.types.messages import RoundStats, TokenSource, Trace
from paceline.common.types.requests import Committed, Completed, Started

_SAMPLING_OPTIONS = (
    "temperature",
    "top_k",
    "top_p",
    "min_p",
    "repetition_penalty",
    "presence_penalty",
    "frequency_penalty",
)  # options a model may set defaults for


@dataclass(slots=True)
class ContributingModels:
    """The models and drafters that contributed to a response, in order of first appearance."""

    verifiers: list[str] = field(default_factory=list)
    proposers: list[str] = field(default_factory=list)
    drafters: list[str] = field(default_factory=list)

    def add(self, *rounds: Committed) -> None:
        for committed in rounds:
            verifier = committed.verdict.verifier_model_id
            if verifier and verifier not in self.verifiers:
                self.verifiers.append(verifier)
            proposer = committed.proposer_model_id
            if proposer and proposer not in self.proposers and committed.verdict.accepted:
                self.proposers.append(proposer)
            drafter = committed.drafter
            if drafter and drafter not in self.drafters and committed.drafted:
                self.drafters.append(drafter)


def speculative_decoding(*choices: RoundStats) -> dict[str, Any]:
    """Build vLLM's ``metrics.speculative_decoding`` from the rounds that verified draft tokens.

    vLLM verifies every draft token, and its lists and totals must agree, so "drafted" means verified here.
    ``record`` also counts draft tokens that were never verified.
    """
    verified = list(chain.from_iterable(stats.per_round_verified for stats in choices))
    accepted = list(chain.from_iterable(stats.per_round_accepted for stats in choices))
    num_verified, num_accepted = sum(verified), sum(accepted)
    rounds_by_accepted = Counter(accepted)
    num_steps = len(verified)
    max_verified = max(verified, default=0)
    return {
        "num_spec_steps": num_steps,
        "num_spec_tokens": max_verified,
        "num_draft_tokens": num_verified,
        "num_accepted_draft_tokens": num_accepted,
        "mean_acceptance_length": 1 + (num_accepted / num_steps if num_steps else 0.0),
        "draft_acceptance_rate": num_accepted / num_verified if num_verified else 0.0,
        "acceptance_histogram": [rounds_by_accepted[count] for count in range(max_verified + 1)],
        "per_step_accepted": accepted,
        "per_step_drafted": verified,
    }


def record(started: Started, completed: Completed, models: ContributingModels) -> dict[str, Any]:
    """Build the ``paceline`` field of a response (terms: docs/design/architecture.md). Undefined ratios are null."""
    stats = completed.stats
    waits = completed.waits
    finish = completed.finish
    return {
        "request_id": started.request_id,
        "session_id": started.session_id,
        **({"trace_id": Trace(started.traceparent).trace_id} if started.traceparent else {}),
        "seed": started.seed,
        "sampling": {name: getattr(started.sampling, name) for name in _SAMPLING_OPTIONS},
        "fingerprint": started.fingerprint,
        "numerics_class": started.numerics_class,
        "class_changed": started.class_changed,
        "finish": {
            "reason": finish.reason.name.lower(),
            "stop_token_id": finish.stop_token_id,
            "stop_string": finish.stop_string,
        },
        "models": {"verifiers": models.verifiers, "proposers": models.proposers, "drafters": models.drafters},
        "tokens": {source.name.lower(): stats.by_source[source] for source in TokenSource},
        "rounds": stats.rounds,
        "verify_rounds": len(stats.per_round_verified),
        "drafted": stats.drafted,
        "verified": stats.verified,
        "accepted": stats.accepted,
        "missed_drafts": stats.missed_drafts,
        "lossy": stats.lossy,
        "unaudited": completed.unaudited,
        "tau": stats.tau,
        "committed_per_round": stats.committed / stats.rounds if stats.rounds else None,
        "acceptance_over_drafted": stats.accepted / stats.drafted if stats.drafted else None,
        "acceptance_over_verified": stats.acceptance_rate,
        "waits_us": {
            "queue": waits.queue_us,
            "draft": waits.draft_us,
            "verify": waits.verify_us,
            "router": waits.router_us,
            "network": waits.network_us,
        },
        **({} if started.route is None else {"route": asdict(started.route) | {"model": started.model}}),
    }
