"""Seeded requests whose answers a draft model finds easy, hard or impossible, or which copy their prompts."""

import random
from collections.abc import Sequence
from statistics import fmean
from typing import Literal

from paceline.common.types.params import SamplingParams
from paceline.evaluation.advisor.recording import Exchange, Prediction, Recording

from bench.speculation.replay import recording as ranks

Kind = Literal["easy", "hard", "useless", "copied"]

_NUM_CHOICES = 4  # the draft's token and its runners-up
_STRIDE = ranks.NUM_RANKS + 1  # each position has ids of its own, so that lookups find only what is copied
_PROMPT_TOKENS = 64
_TUNING_OUTPUTS = 12


def tuning_recording(seed: int) -> ranks.Recording:
    """Return invented ranks, so that tuning never sees the recorded text. Its confidences are calibrated."""
    rng = random.Random(seed)  # noqa: S311

    def position(accuracy: float) -> ranks.Position:
        top = max(0.05, rng.betavariate(2 * accuracy, 2 * (1 - accuracy)))
        runners_up = [min(top, (1 - top) * share) for share in (0.45, 0.2, 0.1)]
        weights = [top, *runners_up, 1 - top - sum(runners_up)]
        return ranks.Position(rng.choices([0, 1, 2, 3, ranks.NUM_RANKS], weights)[0], (top, *runners_up))

    accuracies = [rng.uniform(0.55, 0.92) for _ in range(_TUNING_OUTPUTS)]
    return [[position(accuracy) for _ in range(ranks.MAX_TOKENS)] for accuracy in accuracies]


def requests(recorded: ranks.Recording, kinds: Sequence[Kind], count: int, mean_tokens: int, seed: int) -> Recording:
    """The kinds take turns. Lengths vary, so that the requests of a batch do not end together."""
    rng = random.Random(seed)  # noqa: S311
    ordered = sorted(recorded, key=lambda output: fmean(position.rank == 0 for position in output))
    third = max(1, len(ordered) // 3)
    exchanges, predictions = [], []
    first_id = 0
    for index in range(count):
        kind = kinds[index % len(kinds)]
        pool = [position for output in (ordered[:third] if kind == "hard" else ordered[-third:]) for position in output]
        start = rng.randrange(len(pool))
        length = rng.randint(mean_tokens // 2, 3 * mean_tokens // 2)
        positions = [pool[(start + offset) % len(pool)] for offset in range(length)]
        tops = range(first_id + _PROMPT_TOKENS, first_id + _PROMPT_TOKENS + _STRIDE * length, _STRIDE)
        drafted = list(zip(tops, positions, strict=True))
        # A useless drafter is as confident as a good one.
        output = tuple(top + (ranks.NUM_RANKS if kind == "useless" else one.rank) for top, one in drafted)
        copied = output[length // 4 : 3 * length // 4] if kind == "copied" else ()
        prompt = (*copied, *range(first_id, first_id + _PROMPT_TOKENS))
        exchanges.append(Exchange(kind, prompt, SamplingParams(0, seed=index, max_tokens=length), output))
        predictions.append(
            [Prediction(range(top, top + _NUM_CHOICES), one.probabilities[:_NUM_CHOICES]) for top, one in drafted]
        )
        first_id = tops.stop
    return Recording(exchanges, predictions, is_autoregressive=True)
