"""The table of task score and speed, and the bars that show its rows are what they claim to be."""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence

import numpy as np

from bench.lib import stats
from bench.quality import bootstrap
from bench.quality.client import Reply
from bench.quality.layout import print_table
from bench.quality.problems import Problem
from bench.quality.store import Answer

Answers = Mapping[str, Sequence[Answer]]
Replies = Mapping[str, Sequence[Reply]]


def scores(problems: Sequence[Problem], answers: Sequence[Answer]) -> bootstrap.Column:
    return np.array([problem.score(answer.text) for problem, answer in zip(problems, answers, strict=True)])


def count_identical(answers: Sequence[Answer], baseline: Sequence[Answer]) -> int:
    return sum((a.tokens, a.text) == (b.tokens, b.text) for a, b in zip(answers, baseline, strict=True))


def print_scores_and_speeds(problems: Sequence[Problem], answers: Answers, timed: Replies) -> None:
    """Print one row for each timed variant."""
    plain_scores = scores(problems, answers["plain"])
    rates = {name: [reply.stream.rate for reply in replies] for name, replies in timed.items()}
    rows = []
    for name in timed:
        own = scores(problems, answers[name])
        is_baseline = name == "plain"
        rows.append(
            (
                name,
                bootstrap.mean(own),
                "" if is_baseline else bootstrap.mean(own - plain_scores),
                "" if is_baseline else count_identical(answers[name], answers["plain"]),
                sum(answer.is_cut_off for answer in answers[name]),
                f"{statistics.geometric_mean(rates[name]):.3g}",
                "" if is_baseline else stats.ratio(rates[name], rates["plain"]),
            )
        )
    print_table(("variant", "score", "score minus plain", "identical", "cut off", "tokens/s", "speedup"), *rows)


def judge_speculation(answers: Answers) -> bool:
    """Equal answers prove nothing unless drafts were accepted, and a late draft would change a relaxed answer."""
    met = {}
    for name in ("speculative", "relaxed"):
        num_accepted = sum(answer.num_accepted for answer in answers[name])
        num_drafted = sum(answer.num_drafted for answer in answers[name])
        num_missed = sum(answer.num_missed_drafts for answer in answers[name])
        met[f"{name}: draft tokens are accepted: {num_accepted} of {num_drafted}"] = num_accepted > 0
        met[f"{name}: no draft is late: {num_missed}"] = not num_missed
    plain = answers["plain"]
    num_equal, num_tokens = count_identical(answers["speculative"], plain), sum(len(one.tokens) for one in plain)
    name = f"speculative answers equal plain ones: {num_equal} of {len(plain)}, with {num_tokens} tokens"
    met[name] = num_equal == len(plain)
    changed = [one for one, exact in zip(answers["relaxed"], plain, strict=True) if one.tokens != exact.tokens]
    num_marked = sum(one.is_lossy for one in changed)
    met[f"relaxed answers that differ are marked lossy: {num_marked} of {len(changed)}"] = num_marked == len(changed)
    return stats.bars(met)


def judge_reproduction(answers: Answers, timed: Replies) -> bool:
    """Timed responses are always fresh, so they reveal saved answers that other code or weights generated."""
    by_variant = {
        name: [answer.starts_like(reply) for answer, reply in zip(answers[name], replies, strict=False)]
        for name, replies in timed.items()
    }
    # A relaxed answer depends on where its rounds start, and the first round has a draft only if the draft worker
    # opened the session before the verifier did. It is therefore one of several possible answers, even at a fixed K.
    relaxed = by_variant.pop("relaxed")
    print(f"relaxed answers can vary between runs; timed ones repeat scored ones: {sum(relaxed)} of {len(relaxed)}")
    same = [is_same for results in by_variant.values() for is_same in results]
    name = f"other timed responses repeat the start of scored answers: {sum(same)} of {len(same)}"
    return stats.bars({name: all(same)})
