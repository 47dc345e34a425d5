"""Step times on a GPU that this process does not use: from a ``make gpu`` report, or estimated for its kind."""

from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Annotated

from pydantic import BaseModel, Field, ValidationError

from paceline.common.files.text import display_name, open_text
from paceline.common.types.errors import Described, InvalidRequest
from paceline.engine.loader.footprint import Footprint
from paceline.evaluation.advisor.step_times import StepTimes, gpu_step_times
from paceline.local.gpu.cards import Card
from paceline.local.gpu.step_time import GpuModel

REPORT_PREFIX = "step costs: "
EAGER_LAYER_OVERHEAD_S = 850e-6  # assumed: the native engine launches about 85 kernels per layer, at 10 µs each
_MAX_FIRST_STEP_S = 10.0
_MIN_TIME_RATIO = 0.25  # to a smaller step; noise explains no more
_MAX_REPORT_BYTES = 16 << 20
_PREFILL_ROWS = 2048

_Point = tuple[Annotated[int, Field(gt=0, le=1 << 20)], Annotated[float, Field(ge=1e-6, le=3600)]]


class GpuReport(BaseModel, frozen=True):
    """The line of step costs in a ``make gpu`` report."""

    device: str
    model: str
    draft_model: str
    target_steps: Annotated[tuple[_Point, ...], Field(min_length=2, max_length=256)]  # (rows, seconds)
    draft_steps: Annotated[tuple[_Point, ...], Field(min_length=1, max_length=256)]  # (sessions, seconds per token)

    @property
    def line(self) -> str:
        return REPORT_PREFIX + self.model_dump_json()

    @property
    def target_times(self) -> StepTimes:
        return StepTimes(self.target_steps)

    def draft_times(self, size_ratio: float) -> StepTimes:
        """The report has no draft prefill, so that takes the target's time, scaled by the ratio of their sizes."""
        rows, seconds = max(self.draft_steps)
        extra_s = size_ratio * (self.target_times.seconds(rows + _PREFILL_ROWS) - self.target_times.seconds(rows))
        return StepTimes((*self.draft_steps, (rows + _PREFILL_ROWS, seconds + extra_s)))


def read_gpu_report(path: Path) -> GpuReport:
    """Raises InvalidRequest unless the file has exactly one valid line of step costs."""
    name = display_name(path)
    with open_text(path, "--gpu-report") as file:
        file.limit_size(_MAX_REPORT_BYTES)
        lines = [text for _, line in file.lines() if (text := line.strip()).startswith(REPORT_PREFIX)]
    if len(lines) != 1:
        expected = f"the output of `make gpu`, with one line that starts with {REPORT_PREFIX.strip()!r}"
        raise InvalidRequest(name, expected=expected, got=Described(f"{len(lines)} such lines"))
    try:
        report = GpuReport.model_validate_json(lines[0].removeprefix(REPORT_PREFIX))
    except ValidationError as error:
        first = error.errors()[0]
        reason = ": ".join([*map(str, first["loc"][:1]), first["msg"]])
        hint = "pass the unchanged output of `make gpu`"
        raise InvalidRequest(name, problem=f"its step costs are invalid ({reason})", hint=hint) from error
    for steps in (report.target_steps, report.draft_steps):
        if steps[0][1] > _MAX_FIRST_STEP_S:
            raise InvalidRequest(name, expected="step times in seconds", got=steps[0][1])
        for before, after in pairwise(steps):
            if after[0] <= before[0] or after[1] < _MIN_TIME_RATIO * before[1]:
                expected = "ascending step sizes, whose times do not fall"
                raise InvalidRequest(name, expected=expected, got=[list(before), list(after)])
    return report


def estimate_step_times(
    card: Card, size: Footprint, context_tokens: float, *, rows_per_session: int = 1, eager: bool = False
) -> StepTimes:
    times = gpu_step_times(GpuModel(size, card), context_tokens, rows_per_session)
    launches_s = size.layers * EAGER_LAYER_OVERHEAD_S if eager else 0.0
    return replace(times, points=tuple((rows, launches_s + seconds) for rows, seconds in times.points))
