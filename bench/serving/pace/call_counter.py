"""Counts the Python calls per round of the services' cores in virtual time, which no processor changes."""

import sys
from collections import Counter
from functools import cache
from pathlib import Path
from types import FrameType

import paceline.router
from paceline.common.types.params import SpeculationMode, SpeculationParams
from paceline.evaluation.advisor.step_times import Overheads
from paceline.speculation.processors import AheadMode

from bench.speculation.replay.recording import Recording
from bench.speculation.replay.virtual import VirtualLoad

STREAMS = 16
TOKENS = 200 * STREAMS  # to warm up, and again to count
SERVICES = ("router", "verifier", "draft")
MODES: dict[str, tuple[SpeculationParams, AheadMode]] = {
    "plain": (SpeculationParams(mode=SpeculationMode.OFF), "never"),
    "K = 4": (SpeculationParams(mode=SpeculationMode.FIXED, max_draft_tokens=4), "never"),
    "drafting ahead": (SpeculationParams(), "always"),
}
_PACKAGE = f"{Path(paceline.router.__file__).parents[1]}/"


@cache
def _owner(caller: str, file: str) -> str:
    """A call belongs to the service that caused it, unless it is inside an engine."""
    module = file.removeprefix(_PACKAGE)
    if module.startswith(("engine/fake/", "engine/stand_in")) or file.endswith("round_simulator/replay.py"):
        return "engine"
    package = module.partition("/")[0]
    return caller or (package if package in SERVICES else "")


def count_calls(recording: Recording, speculation: SpeculationParams, ahead: AheadMode) -> dict[str, float]:
    load = VirtualLoad(
        recording,
        speculation,
        ahead,
        target_curve=((1, 0.008), (4096, 0.008)),
        draft_curve=((1, 0.0015), (4096, 0.0015)),
        overheads=Overheads(message_s=0.0005),
    )
    calls: Counter[str] = Counter()
    owners = [""]

    def profile(frame: FrameType, event: str, _: object) -> None:
        if event == "call":
            owners.append(_owner(owners[-1], frame.f_code.co_filename))
            calls[owners[-1]] += 1
        elif event == "return":
            owners.pop()

    earlier_rounds = load.run(STREAMS, 0, TOKENS).counters.rounds
    sys.setprofile(profile)
    try:
        num_rounds = load.run(0, 0, TOKENS).counters.rounds - earlier_rounds
    finally:
        sys.setprofile(None)
    return {name: calls[name] / num_rounds for name in SERVICES} | {"tokens per round": TOKENS / num_rounds}
