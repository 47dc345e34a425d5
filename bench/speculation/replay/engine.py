"""An engine that replays a recording instead of computing logits.

Tokens are letters that stand for ranks in the draft model's prediction. They depend only on the prompt and the output
position, so a draft that has left the target's text continues with the recorded confidences. KV pages are real.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from string import ascii_lowercase

from paceline.engine.fake.engine import FakeEngine, FakeOptions
from paceline.engine.interface import Slice, StepPlan, StepResult
from paceline.engine.kv_cache.sizes import PAGE
from paceline.speculation.cost import CostCurve
from paceline.types.capabilities import Capabilities
from paceline.types.messages import SparseDistribution

from bench.speculation.replay.recording import Position, Recording

Curve = tuple[tuple[int, float], ...]  # (rows, seconds)

# Invented: the shape of the cluster simulator's default profile, scaled to 25 ms for the target and 3 ms for the draft.
TARGET_CURVE: Curve = ((1, 0.025), (128, 0.02875), (1024, 0.1))
DRAFT_CURVE: Curve = ((1, 0.003), (128, 0.00345), (1024, 0.012))
NETWORK_S = 0.001  # added to every round trip between the router and a worker
_LETTERS = ascii_lowercase.encode()


def prompt_of(index: int) -> tuple[int, ...]:
    """Return the prompt that selects a recorded output."""
    return tuple(_LETTERS[digit] for digit in divmod(index, len(_LETTERS)))


def expected_output(recording: Recording, index: int, num_tokens: int) -> list[int]:
    output = recording[index]
    return [_token(position, output[position % len(output)].rank) for position in range(num_tokens)]


def _token(position: int, rank: int) -> int:
    return _LETTERS[(7 * position + rank) % len(_LETTERS)]


class ReplayEngine(FakeEngine):
    """Plays the target, or with ``is_draft`` the draft model. Outputs longer than the recording repeat it.

    Args:
        curve: step times; defaults to ``TARGET_CURVE`` or ``DRAFT_CURVE``.
        wait: called with the part of a step's duration that remains after its bookkeeping.
        clock: measures that bookkeeping.
    """

    def __init__(
        self,
        recording: Recording,
        *,
        is_draft: bool,
        curve: Curve | None = None,
        wait: Callable[[float], None] = time.sleep,
        clock: Callable[[], float] = time.perf_counter,
    ) -> None:
        super().__init__(FakeOptions(eos=0), kv_tokens=1 << 17, model_id="replay-draft" if is_draft else "replay")
        self._info = replace(self._info, capabilities=Capabilities())  # it replays chains only
        self._recording = recording
        self._is_draft = is_draft
        self._points = curve or (DRAFT_CURVE if is_draft else TARGET_CURVE)
        self._curve = CostCurve(self._points)
        self._wait = wait
        self._clock = clock

    def cost_curve(self) -> Curve:
        return self._points

    def step(self, plan: StepPlan) -> StepResult:
        started = self._clock()
        self._table.begin(plan)
        samples, confidences, alternatives = [], [], []
        for piece in plan.slices:
            rows = self._write(piece)
            samples.append(tuple(_token(index, 0 if self._is_draft else row.rank) for index, row in rows))
            confidences.append(rows[-1][1].probabilities[0] if piece.confidence else None)
            alternatives.append(tuple(_likeliest(*row, piece.alternatives) for row in rows if piece.alternatives))
        self._table.commit(plan)
        duration_s = self._curve.seconds(plan.rows)
        self._wait(max(0.0, started + duration_s - self._clock()))
        return StepResult(tuple(samples), duration_s, distributions=tuple(alternatives), confidences=tuple(confidences))

    def _write(self, piece: Slice) -> Sequence[tuple[int, Position]]:
        """Store a slice's tokens, and return the output position and the recording of each sampled row."""
        pages = self._table.session_pages(piece.session_id).pages
        for position, token in enumerate(piece.tokens, piece.start):
            self._slots[pages[position // PAGE] * PAGE + position % PAGE] = token
        if not piece.samples:
            return ()
        high, low = (_LETTERS.index(token) for token in self._read(pages, 0, 2))
        output = self._recording[high * len(_LETTERS) + low]
        first = piece.first_noise_position
        return [(index, output[index % len(output)]) for index in range(first, first + piece.samples)]


def _likeliest(index: int, recorded: Position, count: int) -> SparseDistribution:
    probabilities = tuple(recorded.probabilities[:count])
    return SparseDistribution(tuple(_token(index, rank) for rank in range(len(probabilities))), probabilities)
