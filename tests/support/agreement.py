"""A round's outcome by the real acceptance rule, for tests that have no verifier."""

from collections.abc import Sequence

from paceline.common.types.messages import TokenSource, token_sources
from paceline.common.types.static_frozen import static_frozen_dataclass
from paceline.engine.sampling.acceptance import count_accepted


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
