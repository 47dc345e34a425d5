"""Conversions of the messages that carry a whole step as columns: verdicts, commits and trees."""

from collections.abc import Iterable, Sequence, Sized
from itertools import chain
from operator import attrgetter, gt

from paceline.common.types.draft_tree import TOKEN_BYTES, Commits, Trees
from paceline.common.types.messages import Fence, Proposer, Timing, Verdict, VerifyResult, token_sources
from paceline.common.types.wire.common import require
from paceline.v1 import common_pb2, draft_pb2, verifier_pb2

_VERDICT_COLUMNS = {  # with the field of a result that each holds
    "session_ids": "fence.session_id",
    "lease_epochs": "fence.lease_epoch",
    "round_ids": "fence.round_id",
    "base_lens": "fence.base_len",
    "verify_lens": "outcome.verify_len",
    "accepted": "outcome.accepted",
    "texts": "outcome.text",
    "drafters": "outcome.drafter",
    "tree_ids": "outcome.tree_id",
    "confidences": "outcome.confidences",
    "residence_us": "timing.residence_us",
    "continues": "continues",
}
_verdict_columns = attrgetter(*_VERDICT_COLUMNS)
_verdict_row = attrgetter(*_VERDICT_COLUMNS.values(), "outcome.proposer", "outcome.tokens")

_HasProposers = common_pb2.TreeColumns | common_pb2.ProposalColumns | verifier_pb2.VerdictColumns


def to_verdicts(results: Iterable[VerifyResult], into: verifier_pb2.VerdictColumns) -> list[VerifyResult]:
    """Encode the ordinary results of one verifier's step, and return those that need a full record."""
    rows: list[tuple[object, ...]] = []
    others = []
    for result in results:
        verdict = result.outcome
        if (
            not isinstance(verdict, Verdict)
            or verdict.finish
            or verdict.logprobs
            or verdict.prompt_logprobs
            or verdict.lossy
            or verdict.cached
            or result.timing.cache_load_us is not None
            or len(verdict.tokens) != verdict.accepted + 1
        ):
            others.append(result)
            continue
        if not rows:
            into.incarnation = result.fence.incarnation
            into.verifier_model_id = verdict.verifier_model_id
        rows.append(_verdict_row(result))
    if rows:
        *columns, proposers, tokens = zip(*rows, strict=True)
        for field, column in zip(_verdict_columns(into), columns, strict=True):
            field.extend(column)
        write_proposers(proposers, into)
        into.tokens.extend(list(chain.from_iterable(tokens)))
    return others


def from_verdicts(message: verifier_pb2.VerdictColumns) -> list[VerifyResult]:
    """The results have no prefix digests."""
    columns = [column[:] for column in _verdict_columns(message)]
    proposers = read_proposers(message)
    require_equal_lengths("verdicts", [*columns, proposers])
    named = dict(zip(_VERDICT_COLUMNS, columns, strict=True))
    tokens = tuple(message.tokens[:])
    num_tokens = sum(named["accepted"]) + len(proposers)
    require(len(tokens) == num_tokens, "verdicts.tokens", "the accepted ones and one more per verdict", len(tokens))
    exceeds = any(map(gt, named["accepted"], named["verify_lens"]))
    require(not exceeds, "verdicts.accepted", "at most verify_lens", named["accepted"])

    incarnation = message.incarnation
    model_id = message.verifier_model_id
    timings = {residence_us: Timing(0, 0, residence_us) for residence_us in set(named["residence_us"])}
    results = []
    start = 0
    for (
        session_id,
        lease_epoch,
        round_id,
        base_len,
        verify_len,
        accepted,
        text,
        drafter,
        tree_id,
        confidences,
        residence_us,
        continues,
        proposer,
    ) in zip(*columns, proposers, strict=True):
        end = start + accepted + 1
        verdict = Verdict(  # keyword arguments would take twice as long
            tokens[start:end],
            token_sources(verify_len, accepted),
            verify_len,
            accepted,
            text,
            None,  # finish
            model_id,
            (),  # logprobs
            (),  # prompt_logprobs
            False,  # lossy
            drafter,
            0,  # cached
            tree_id,
            proposer,
            confidences,
        )
        fence = Fence(session_id, incarnation, lease_epoch, round_id, base_len, b"")
        results.append(VerifyResult(fence, verdict, timings[residence_us], continues))
        start = end
    return results


def to_trees(trees: Trees, into: common_pb2.TreeColumns) -> None:
    into.session_ids.extend(trees.session_ids)
    into.lease_epochs.extend(trees.lease_epochs)
    into.ids.extend(trees.ids)
    into.positions.extend(trees.positions)
    write_proposers(trees.proposers, into)
    into.max_draft_tokens.extend(trees.max_draft_tokens)
    into.tokens.extend(trees.tokens)
    into.confidences.extend(trees.confidences)
    into.row_costs.extend(trees.row_costs)
    into.draft_step_us = trees.draft_step_us
    into.echo_us = trees.echo_us


def from_trees(message: common_pb2.TreeColumns) -> Trees:
    trees = Trees(
        message.session_ids[:],
        message.lease_epochs[:],
        message.ids[:],
        message.positions[:],
        read_proposers(message),
        message.max_draft_tokens[:],
        message.tokens[:],
        message.confidences[:],
        message.row_costs[:],
        message.draft_step_us,
        message.echo_us,
    )
    require_equal_lengths("trees", trees.columns)
    sizes = list(map(len, trees.tokens))
    expected_sizes = [TOKEN_BYTES * len(confidences) for confidences in trees.confidences]
    require(sizes == expected_sizes, "trees.tokens", "four bytes for each confidence", sizes)
    return trees


def to_commits(commits: Commits, into: draft_pb2.Commits) -> None:
    into.session_ids.extend(commits.session_ids)
    into.lease_epochs.extend(commits.lease_epochs)
    into.positions.extend(commits.positions)
    into.counts.extend(commits.counts)
    into.tokens.extend(commits.tokens)
    into.ended_us = commits.ended_us
    into.step_us = commits.step_us
    into.draft_round_trip_us = commits.draft_round_trip_us


def from_commits(message: draft_pb2.Commits) -> Commits:
    tokens = message.tokens[:]
    counts = message.counts[:]
    columns = message.session_ids[:], message.lease_epochs[:], message.positions[:], counts
    require_equal_lengths("commits", columns)
    require(sum(counts) == len(tokens), "commits.tokens", "as many as the counts add up to", len(tokens))
    return Commits(*columns, tokens, message.ended_us, message.step_us, message.draft_round_trip_us)


def write_proposers(proposers: Sequence[tuple[str, str]], into: _HasProposers) -> None:
    distinct = list(dict.fromkeys(proposers))
    into.proposer_indices.extend(list(map(distinct.index, proposers)))
    for drafter, model_id in distinct:
        into.proposers.add(drafter=drafter, model_id=model_id)


def read_proposers(message: _HasProposers) -> list[Proposer]:
    distinct = [Proposer(proposer.drafter, proposer.model_id) for proposer in message.proposers[:]]
    indices = message.proposer_indices[:]
    require(max(indices, default=-1) < len(distinct), "proposer_indices", "indices into proposers", indices)
    return [distinct[index] for index in indices]


def require_equal_lengths(field: str, columns: Iterable[Sized]) -> None:
    lengths = set(map(len, columns))
    require(len(lengths) == 1, field, "columns of equal length", lengths)
