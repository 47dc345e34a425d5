"""Reads an earlier report, and checks that a new run can be compared with it."""

from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, Self

from pydantic import BaseModel, ConfigDict, Field, ValidationError, model_validator

from paceline.common.files.json_document import read_json_object
from paceline.common.files.text import display_name
from paceline.common.terminal.errors import BadInput
from paceline.common.types.errors import Described, InvalidRequest
from paceline.evaluation.grading import Grader
from paceline.evaluation.paired import Timings
from paceline.evaluation.report import PLAIN, Evaluation

_EXPECTED = "a report of `paceline eval --json`"
_Figure = Annotated[float, Field(ge=0, allow_inf_nan=False)]
_Fraction = Annotated[float, Field(ge=0, le=1)]


class _Section(BaseModel):
    model_config = ConfigDict(strict=True, frozen=True)


class _Options(_Section):
    max_tokens: int
    temperature: float
    verification_mode: str
    turns: int


class _Cost(_Section):
    measured: _Figure | None


class _Figures(_Section):
    tau: _Figure | None
    committed_per_step: _Figure
    acceptance_over_drafted: _Fraction | None
    cost: _Cost


class _Drafter(_Section):
    all: _Figures


class _VariantScores(_Section):
    score: _Fraction | None
    by_prompt: list[_Fraction | None]


class _Scores(_Section):
    scorer: str
    task_digest: str
    errors: int
    variants: dict[str, _VariantScores] = Field(min_length=1)


class _Turns(_Section):
    tokens: list[Annotated[int, Field(ge=0)]]
    seconds: list[_Figure]


class Report(_Section):
    """The parts of a ``--json`` report that are compared. Earlier releases did not write those with a default."""

    model: str | None
    numerics_class: str | None
    ask: _Options
    speculation: str
    together: int
    prompts: dict[str, int]
    drafters: dict[str, _Drafter] = Field(min_length=1)
    prompts_digest: str | None = None
    interrupted: bool = False
    tokens_per_second: dict[str, _Figure | None] = Field(default_factory=dict)
    scores: _Scores | None = None
    turns: dict[str, _Turns] = Field(default_factory=dict)

    @model_validator(mode="after")
    def _has_every_turn(self) -> Self:
        lengths = {len(series) for turns in self.turns.values() for series in (turns.tokens, turns.seconds)}
        if self.turns and (len(lengths) > 1 or not self.turns.keys() >= {PLAIN, *self.drafters}):
            raise ValueError("its turns are incomplete")
        return self

    def timings(self, variant: str) -> Timings:
        return Timings(self.turns[variant].tokens, self.turns[variant].seconds)


def load_baseline(path: Path) -> Report:
    """Raises InvalidRequest or BadInput if the file cannot be a baseline."""
    record = read_json_object(path, "--baseline", _EXPECTED)
    try:
        baseline = Report.model_validate(record)
    except ValidationError as error:
        first = error.errors()[0]
        hint = f"{'.'.join(map(str, first['loc']))}: {first['msg'].lower()}"
        raise InvalidRequest(display_name(path), expected=_EXPECTED, got=Described("other JSON"), hint=hint) from None
    if baseline.interrupted or (baseline.scores is not None and baseline.scores.errors):
        cause = "was interrupted" if baseline.interrupted else "had scorer errors"
        raise BadInput(f"{display_name(path)} cannot be a baseline, because its run {cause}; record a new one")
    return baseline


def check_comparable(baseline: Report, path: Path, evaluation: Evaluation, grader: Grader | None) -> None:
    """Before the run, raise BadInput if its settings, prompts or scorer differ from the baseline's."""
    differences = [
        *_setting_differences(baseline, evaluation),
        *_prompt_differences(baseline, evaluation),
        *_scorer_differences(baseline, grader),
    ]
    if differences:
        lines = "".join(f"\n  {difference}" for difference in differences)
        advice = "match the baseline, or record a new one with --json and without --baseline"
        raise BadInput(f"this run cannot be compared with {display_name(path)}:{lines}\n{advice}")


def check_drafters(baseline: Report, offered: Sequence[str], chosen: Sequence[str]) -> None:
    """Raise BadInput if a drafter of the baseline is not offered, unless the user has chosen others of them."""
    missing = [name for name in baseline.drafters if name not in (chosen or offered)]
    if missing and (not chosen or len(missing) == len(baseline.drafters)):
        raise BadInput(
            f"the baseline has drafters that this run lacks: {', '.join(missing)}; "
            "to compare only some of the baseline's drafters, name them with --drafter"
        )


def _setting_differences(baseline: Report, evaluation: Evaluation) -> list[str]:
    settings: dict[str, tuple[Any, Any]] = {
        **{name: (value, getattr(evaluation.options, name)) for name, value in baseline.ask},
        "speculation": (baseline.speculation, evaluation.speculation),
        "concurrency": (baseline.together, evaluation.concurrency),
    }
    return [
        f"--{name.replace('_', '-')} was {before} and is now {now}"
        for name, (before, now) in settings.items()
        if before != now
    ]


def _prompt_differences(baseline: Report, evaluation: Evaluation) -> list[str]:
    if baseline.prompts_digest == evaluation.prompts_digest:
        return []
    counts = Counter(case.domain for case in evaluation.prompts)
    if counts != Counter(baseline.prompts):
        return [f"the prompts were {_format_counts(baseline.prompts)} and are now {_format_counts(counts)}"]
    return [] if baseline.prompts_digest is None else ["the text or the order of the prompts has changed"]


def _format_counts(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{count} in {domain}" for domain, count in counts.items())


def _scorer_differences(baseline: Report, grader: Grader | None) -> list[str]:
    if baseline.scores is None:
        return []
    if grader is None or grader.name != baseline.scores.scorer:
        return [f"--scorer was {baseline.scores.scorer} and is now {grader.name if grader else 'not set'}"]
    return [] if grader.task_digest == baseline.scores.task_digest else ["the references or the schema have changed"]
