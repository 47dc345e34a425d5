"""What if: a scenario with some of its fields swept, and the chart's values for the best answer."""

from __future__ import annotations

import itertools
import json
import math
from collections.abc import Iterator, Mapping
from typing import Any

from pydantic import Field

from paceline.config.loading import parse, set_nested
from paceline.scaling.simulator.scenario import Scenario
from paceline.scaling.simulator.simulation import Simulated
from paceline.types.errors import InvalidRequest

MAX_VARIANTS = 1000


class WhatIf(Scenario):
    """A scenario, in several variants."""

    sweep: dict[str, tuple[Any, ...]] = Field({})
    """Dotted fields and their values; all combinations are run. Fields that go together, as those of a drafter, are
    given under any name, as mappings of dotted fields with a `name` of their own."""
    attainment: float = Field(95.0, ge=0, le=100)
    """Percent of the requests that must meet both targets, for a variant to be chosen."""

    def variants(self) -> Iterator[tuple[str, Scenario]]:
        """With their names. Raises InvalidRequest for a field or a value that can't be."""
        count = math.prod(map(len, self.sweep.values()))
        if not 1 <= count <= MAX_VARIANTS:
            raise InvalidRequest("sweep", expected=f"1 to {MAX_VARIANTS} combinations", got=count)
        for chosen in itertools.product(*self.sweep.values()):
            values, names = self.model_dump(include=set(Scenario.model_fields)), []
            for key, value in zip(self.sweep, chosen, strict=True):
                changes = dict(value) if isinstance(value, dict) else {key: value}
                names.append(f"{key}={changes.pop('name', None) or json.dumps(value, default=str)}")
                for dotted, each in changes.items():
                    set_nested(values, str(dotted).split("."), each)
            yield " ".join(names) or "as given", parse(Scenario, values, source="sweep")

    def cheapest(self, answers: Mapping[str, Simulated]) -> str | None:
        """The name of the variant that attains enough for the least; None if none does."""
        good = [name for name, each in answers.items() if each.figures()["attainment_%"] >= self.attainment]
        return min(good, key=lambda name: answers[name].gpu_hours * (answers[name].scenario.price or 1), default=None)


def helm_values(scenario: Scenario) -> dict[str, Any]:
    """For the chart: sizes, or the autoscaler that was simulated. Models and devices are left to other files."""
    profile, goals = scenario.profile, scenario.goals
    values: dict[str, Any] = {}
    for name, size, limits in (
        ("verifiers", scenario.verifiers, goals.verifiers),
        ("drafts", scenario.drafts, goals.drafts),
    ):
        scaled = {"owner": "autoscaler", "min": limits.min, "max": max(1, limits.max)}
        values[name] = {"main": {"scaling": scaled if scenario.autoscale else {"owner": "fixed", "replicas": size}}}
    values["verifiers"]["main"]["config"] = profile.model_dump(include={"step_tokens", "max_sessions"})
    places = profile.max_sessions * (goals.verifiers.max if scenario.autoscale else scenario.verifiers)
    values["drafts"]["main"]["config"] = {"max_sessions": places}
    values["router"] = {"config": {"default_draft_tokens": profile.k, "max_sessions": places}}
    if scenario.autoscale:
        values["autoscaler"] = {"config": scenario.model_dump(mode="json", include={"profile", "goals"})}
    return values
