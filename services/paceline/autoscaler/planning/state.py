"""What the planner keeps over a restart, as JSON."""

from typing import Literal

from pydantic import BaseModel, ConfigDict, Field, NonNegativeFloat, PositiveFloat


class PlannerState(BaseModel):
    """Unknown fields are ignored, because two releases run side by side during an upgrade."""

    model_config = ConfigDict(frozen=True, allow_inf_nan=False)

    format_version: Literal[1] = 1
    time: float  # Unix time of saving
    saved_gpu_hours: float
    history: tuple[tuple[NonNegativeFloat, NonNegativeFloat, NonNegativeFloat], ...]  # of ``arrivals.Interval``
    totals: dict[str, NonNegativeFloat]  # recent totals of ``Activity``, which give the mean request
    acceptance: float | None = Field(ge=0, le=1)
    start_times_s: dict[str, tuple[PositiveFloat, ...]] = {}  # the latest measurements, by pool
    verifier_capacity: PositiveFloat | None = None  # as in ``overload.Overload``
