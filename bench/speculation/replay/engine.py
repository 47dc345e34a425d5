"""Replay engines for a recording of ranks. Tokens are letters that stand for ranks in the draft model's prediction."""

from string import ascii_lowercase

from paceline.common.types.params import SamplingParams
from paceline.evaluation.advisor import recording as tokens
from paceline.evaluation.advisor.step_times import StepTimes

from bench.round_simulator.events import StepClock
from bench.round_simulator.replay import ReplayDraftModel, ReplayTarget
from bench.speculation.replay.recording import Position, Recording

Curve = tuple[tuple[int, float], ...]  # (rows, seconds)

# Invented: the shape of the cluster simulator's default profile, scaled to 25 ms for the target and 3 ms for the draft.
TARGET_CURVE: Curve = ((1, 0.025), (128, 0.02875), (1024, 0.1))
DRAFT_CURVE: Curve = ((1, 0.003), (128, 0.00345), (1024, 0.012))
NETWORK_S = 0.001  # added to every round trip between the router and a worker
KV_TOKENS = 1 << 17
_LETTERS = ascii_lowercase.encode()


def prompt_of(index: int) -> tuple[int, ...]:
    """Return the prompt of a recorded output. A request selects that output with ``index`` as its seed."""
    return tuple(_LETTERS[digit] for digit in divmod(index, len(_LETTERS)))


def expected_output(recording: Recording, index: int, num_tokens: int) -> list[int]:
    output = recording[index]
    return [_token(position, output[position % len(output)].rank) for position in range(num_tokens)]


def _token(position: int, rank: int) -> int:
    return _LETTERS[(7 * position + rank) % len(_LETTERS)]


def target_engine(
    recording: Recording, curve: Curve | StepTimes = TARGET_CURVE, kv_tokens: int = KV_TOKENS
) -> ReplayTarget:
    return ReplayTarget(_exchanges(recording), _step_times(curve), kv_tokens)


def draft_engine(
    recording: Recording, clock: StepClock, curve: Curve | StepTimes = DRAFT_CURVE, kv_tokens: int = KV_TOKENS
) -> ReplayDraftModel:
    return ReplayDraftModel(with_letters(recording), _step_times(curve), kv_tokens, clock)


def with_letters(recording: Recording) -> tokens.Recording:
    predictions = [[_prediction(at, position) for at, position in enumerate(positions)] for positions in recording]
    return tokens.Recording(_exchanges(recording), predictions, is_autoregressive=True)


def _step_times(curve: Curve | StepTimes) -> StepTimes:
    return curve if isinstance(curve, StepTimes) else StepTimes(curve)


def _exchanges(recording: Recording) -> list[tokens.Exchange]:
    exchanges = []
    for index, positions in enumerate(recording):
        output = tuple(expected_output(recording, index, len(positions)))
        exchanges.append(tokens.Exchange("", prompt_of(index), SamplingParams(0, seed=index), output))
    return exchanges


def _prediction(at: int, position: Position) -> tokens.Prediction:
    return tokens.Prediction([_token(at, rank) for rank in range(len(position.probabilities))], position.probabilities)
