"""The acceptance rule of ``agreement`` mode.

The target samples its own token at every position with noise that is a pure function of (seed, choice, stream,
position, token). A draft token is accepted iff it equals that sample, and the committed token is always the target's
sample, so the output does not depend on the drafts (Daliri, Musco, Suresh, arXiv 2408.07978, call it
drafter-invariant speculative decoding).
"""

from collections.abc import Sequence


def count_accepted(draft: Sequence[int], samples: Sequence[int]) -> int:
    """Count the leading draft tokens that equal the target's samples. No sample after a mismatch is read."""
    accepted = 0
    for token in draft:
        if token != samples[accepted]:
            break
        accepted += 1
    return accepted
