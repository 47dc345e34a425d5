"""The mode of one drafter on one verifier. The best mode depends on the load, so each load has its own controller."""

import math
from collections.abc import Sequence

from paceline.speculation.controller import Mode, ModeController

# Loads are rounded to powers of two. The ranges overlap, so that a load between two does not alternate between them.
LOAD_RANGE = 1.6
_NAMES = {Mode.AHEAD: "drafting ahead", Mode.WAITING: "waiting for drafts", Mode.PLAIN: "decoding plainly"}


class ModeChoice:
    """``modes`` are those that its requests can use, the most promising first."""

    def __init__(self, modes: Sequence[Mode]) -> None:
        self.mode = modes[0]
        self.controller = ModeController(modes)
        self.is_compute_bound = False
        self._by_load = {1: self.controller}

    def update(self, load: float, *, is_compute_bound: bool) -> None:
        """Follow the number of requests on the verifier, and the latest decision of their controller."""
        previous = self.controller
        if not 1 / LOAD_RANGE < load / previous.load < LOAD_RANGE:
            rounded = 1 << round(math.log2(load))
            known = self._by_load.get(rounded)
            if known is None or not known.measured:
                self._by_load[rounded] = previous.for_load(rounded)
            self.controller = self._by_load[rounded]
        self.is_compute_bound = is_compute_bound
        self.mode = Mode.PLAIN if is_compute_bound else self.controller.mode

    def explain(self) -> str:
        """Say which mode is in use, and why."""
        controller = self.controller
        requests = "1 request" if controller.load == 1 else f"about {controller.load} requests"
        in_use = f"{_NAMES[self.mode]} with {requests}"
        if self.is_compute_bound:
            return f"{in_use}, because verifying a draft token would take almost as long as decoding one"
        speeds = {mode: controller.speed(mode) for mode in controller.modes}
        speed = speeds.pop(self.mode)
        others = " and ".join(f"{other:.1f} when {_NAMES[mode]}" for mode, other in speeds.items() if other)
        if not speed:
            return f"{in_use}, to measure its speed"
        if not others:
            return f"{in_use}, as at the previous load, until the next trial of drafts"
        reason = "because that gives" if speed >= max(speeds.values()) else "on trial: so far that gives"
        return f"{in_use}, {reason} each {speed:.1f} tokens/s, against {others}"
