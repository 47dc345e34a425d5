"""The acceptance rule of ``agreement`` mode.

The target samples its own token at every position with noise that is a pure function of (seed, choice, stream,
position, token). A draft token is accepted iff it equals that sample, and the committed token is always the target's
sample, so the output does not depend on the drafts (Daliri, Musco, Suresh, arXiv 2408.07978, call it
drafter-invariant speculative decoding).
"""

from __future__ import annotations

from collections.abc import Sequence

from paceline.types.messages import TokenSource, token_sources
from paceline.types.static_frozen import static_frozen_dataclass


@static_frozen_dataclass(frozen=True, slots=True)
class Agreement:
    tokens: tuple[int, ...]
    sources: tuple[TokenSource, ...]
    accepted: int


def agree(draft: Sequence[int], samples: Sequence[int]) -> Agreement:
    """Compare drafted tokens d_1 … d_n with the target's samples y_1 … y_{n+1} of the same positions.

    ``samples[j]`` is the target's own token after the prefix and ``draft[:j]``. It is used only if all earlier
    draft tokens were accepted, so a sample conditioned on a rejected token is never read.
    """
    if len(samples) != len(draft) + 1:
        raise ValueError(f"samples: expected one more than the {len(draft)} draft tokens, got {len(samples)}")
    accepted = count_accepted(draft, samples)
    return Agreement(tuple(samples[: accepted + 1]), token_sources(len(draft), accepted), accepted)


def count_accepted(draft: Sequence[int], samples: Sequence[int]) -> int:
    accepted = 0
    for token in draft:
        if token != samples[accepted]:
            break
        accepted += 1
    return accepted
