"""The input and output of detectors and canary trials."""

from typing import NamedTuple

from paceline.common.types.static_frozen import static_frozen_dataclass
from paceline.speculation.steering import Scope


@static_frozen_dataclass(frozen=True, slots=True)
class Reading:
    """Measurements of one round or, if ``failed`` is not None, the end of a response."""

    session: str
    scope: Scope  # Its drafter is the draft model that the session is paired with.
    drafter: str = ""  # The drafter that proposed this round's tokens.
    proposer: str = ""  # That drafter's model id.
    drafted: int = 0
    verified: int = 0
    accepted: int = 0
    tokens: int = 0
    confidence: float | None = None  # In the first draft token.
    seconds: float = 0.0  # Since the previous round; 0 for the first round, which includes the prefill.
    failed: bool | None = None
    selected: str = ""  # The name of the session's drafter, which differs from ``drafter`` under `auto`.
    head: str = ""  # The model id of the verifier's head.
    should_gain: bool = True  # False if the request or a large batch may have ruled out drafts.


class Finding(NamedTuple):
    """Whether a signal violates its limit, with a description of its value."""

    bad: bool
    message: str
