"""Task scores: chooses the scorer and the references, and applies them to the replies of an evaluation."""

import functools
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from paceline.common.files.answers import read_answers
from paceline.common.files.prompts import Prompt, PromptFormat, load_prompts
from paceline.common.files.schemas import read_schema
from paceline.common.files.text import display_name
from paceline.common.terminal.errors import BadInput, require
from paceline.common.terminal.table import printable
from paceline.common.types.errors import Described, InvalidRequest, quoted
from paceline.evaluation.conversations import Reply
from paceline.evaluation.report import Evaluation, digest
from paceline.evaluation.tables import format_number, format_table
from paceline.scoring.custom import load_scorer
from paceline.scoring.numbers import final_number, is_ambiguous
from paceline.scoring.scorers import Scorer, exact, final_answer, numeric
from paceline.speculation.figures import mean

_COMPARING = {"exact": exact, "numeric": numeric}  # these can score only the turns that have a reference
_SCHEMA = "json-schema"
_SHOWN_CHARS = 240  # of a prompt, an answer or a reference


def uses_references(scorer: str | None) -> bool:
    return scorer not in {None, _SCHEMA}


def load_answered_prompts(path: Path, file_format: PromptFormat, answers_file: Path, *, limit: int) -> list[Prompt]:
    """Load prompts, with the answers of a separate file as the references of their last turns."""
    if path.is_dir():
        raise InvalidRequest("--answers", expected="PROMPTS to be a single file", got=str(path))
    answers = read_answers(answers_file, "--answers", file_format.answer_field)
    file_format = replace(file_format, answer_field="", scored=False)
    prompts = load_prompts(path, file_format)  # all of them, since only the totals can show that a line is missing
    if len(answers) != len(prompts):
        expected = f"{len(prompts)} answers, one for each prompt of {display_name(path)}"
        raise InvalidRequest(display_name(answers_file), expected=expected, got=len(answers))
    return [
        replace(prompt, references=(*(prompt.references or [None] * len(prompt.turns))[:-1], answer), recorded=None)
        for prompt, answer in zip(prompts[: limit or None], answers, strict=False)
    ]


@dataclass(frozen=True, slots=True)
class WrongAnswer:
    """A reply that scored less than 1. Variants that gave the same text share one."""

    number: int  # of the prompt, from 1
    question: str
    answer: str
    reference: str | None
    score: float


@dataclass(slots=True)
class Scores:
    """The score of each finished prompt, by variant. It is None for a prompt that has nothing to compare with."""

    scorer: str
    task_digest: str
    domains: list[str]  # of each prompt
    by_prompt: dict[str, list[float | None]] = field(default_factory=dict)
    truncated: dict[str, int] = field(default_factory=dict)  # scored replies that reached the token limit
    errors: list[str] = field(default_factory=list)
    wrong: dict[WrongAnswer, dict[str, str]] = field(default_factory=dict)  # with the request id of each variant

    def mean(self, variant: str, domain: str | None = None) -> float | None:
        scores = zip(self.by_prompt[variant], self.domains, strict=True)
        return mean([score for score, label in scores if domain in {None, label}])

    def text(self, *, markdown: bool) -> str:
        domains = list(dict.fromkeys(self.domains))
        rows = [[f"score ({self.scorer})", *domains, "all", "cut off"]]
        for variant, num_truncated in self.truncated.items():
            means = (format_number(self.mean(variant, domain), 3) for domain in (*domains, None))
            rows.append([variant, *means, str(num_truncated)])
        parts = [format_table(rows, markdown=markdown)]
        if self._num_unscored:
            parts.append(f"{self._num_unscored} of {len(self.domains)} prompts have no reference and are not scored.")
        if any(self.truncated.values()):
            parts.append("Answers that were cut off are scored as far as they go. Raise --max-tokens to finish them.")
        if not any(self.mean(variant) for variant in self.by_prompt):
            parts.append("Every answer scores 0, so a gate cannot notice worse ones. Check the references and scorer.")
        parts += [_describe(*item, markdown=markdown) for item in self._wrong_in_order()]
        return "\n\n".join(parts)

    def _wrong_in_order(self) -> list[tuple[WrongAnswer, dict[str, str]]]:
        return sorted(self.wrong.items(), key=lambda item: item[0].number)

    def record(self) -> dict[str, Any]:
        variants = {
            variant: {
                "score": self.mean(variant),
                "domains": {domain: self.mean(variant, domain) for domain in dict.fromkeys(self.domains)},
                "truncated": self.truncated[variant],
                "by_prompt": scores,
            }
            for variant, scores in self.by_prompt.items()
        }
        return {
            "scorer": self.scorer,
            "task_digest": self.task_digest,
            "unscored_prompts": self._num_unscored,
            "errors": len(self.errors),
            "variants": variants,
            # Without their text, because baselines are shared more widely than prompts.
            "wrong_answers": [
                {"prompt": wrong.number, "score": wrong.score, "request_ids": request_ids}
                for wrong, request_ids in self._wrong_in_order()
            ],
        }

    @property
    def _num_unscored(self) -> int:
        return next(iter(self.by_prompt.values())).count(None)


def _describe(wrong: WrongAnswer, request_ids: dict[str, str], *, markdown: bool) -> str:
    requests = ", ".join(f"{request_id} ({variant})" for variant, request_id in request_ids.items())
    texts = {"prompt": wrong.question, "answer": wrong.answer, "reference": wrong.reference}
    lines = [f"    {name:<9}  {_shortened(text)!r}" for name, text in texts.items() if text is not None]
    # Indented lines after a blank one are code, in which Markdown means nothing.
    return "\n".join([f"Prompt {wrong.number} scores {wrong.score:g}; request {requests}", *[""] * markdown, *lines])


def _shortened(text: str) -> str:
    half = _SHOWN_CHARS // 2
    return text if len(text) <= _SHOWN_CHARS else f"{text[:half]}…{text[-half:]}"


class Grader:
    """Scores an evaluation. The constructor checks all input, so that a mistake is found before any request."""

    def __init__(self, name: str, schema_file: Path | None, evaluation: Evaluation) -> None:
        if (name == _SCHEMA) != (schema_file is not None):
            raise BadInput(f"--scorer {_SCHEMA} and --schema require each other")
        self.name = name
        self._evaluation = evaluation
        schema = None if schema_file is None else read_schema(schema_file, "--schema")
        # Variants usually give the same answer, and a user's scorer may be slow.
        self._scorer = functools.cache(_choose_scorer(name, schema, schema_file))
        self._references = [_references(case.prompt, evaluation.options.turns) for case in evaluation.prompts]
        self.task_digest = digest(self._references if schema is None else schema)
        if name in _COMPARING:
            self._check_references()

    def _check_references(self) -> None:
        if not any(map(any, self._references)):
            hint = "add an `answer` field, or pass --answer-field or --answers; for later turns, raise --turns"
            raise InvalidRequest(
                f"--scorer {self.name}", expected="reference answers", got=Described("none"), hint=hint
            )
        for number, references in enumerate(self._references, 1):
            for reference in filter(None, references):
                if self.name == "numeric" and (final_number(reference) is None or is_ambiguous(reference)):
                    expected = "a number such as -1,234.5"
                    raise InvalidRequest(f"the reference of prompt {number}", expected=expected, got=reference)

    def grade(self) -> Scores:
        """Score the finished prompts. A prompt's score is the mean over its scored turns."""
        evaluation = self._evaluation
        scores = Scores(self.name, self.task_digest, [case.domain for case in evaluation.complete])
        for variant in evaluation.variants:
            scores.by_prompt[variant], scores.truncated[variant] = [], 0
            for number, (case, references) in enumerate(zip(evaluation.prompts, self._references, strict=True), 1):
                if not case.results:
                    continue
                values = []
                for turn, (reply, reference) in enumerate(zip(case.results[variant].replies, references, strict=True)):
                    if not reference and self.name in _COMPARING:
                        continue
                    compared = self._comparable(case.prompt, turn, reply, reference)
                    values.append(self._score(*compared, number, scores.errors))
                    scores.truncated[variant] += reply.truncated
                    if values[-1] < 1:
                        answer = final_answer(reply.text)
                        wrong = WrongAnswer(number, case.prompt.turns[turn], answer, reference, values[-1])
                        scores.wrong.setdefault(wrong, {})[variant] = reply.request_id
                scores.by_prompt[variant].append(mean(values))
        return scores

    def _comparable(self, prompt: Prompt, turn: int, reply: Reply, reference: str | None) -> tuple[str, str | None]:
        """If a recorded answer or the new one was cut off, only their common length can be equal."""
        answer, recorded = final_answer(reply.text), prompt.recorded
        if self.name != "exact" or recorded is None or turn < len(prompt.turns) - 1 or not (answer and reference):
            return answer, reference
        if not recorded.is_complete:
            answer = answer[: len(reference)]
        return answer, reference[: len(answer)] if reply.truncated else reference

    def _score(self, answer: str, reference: str | None, number: int, errors: list[str]) -> float:
        """A failure scores 0 and is recorded: leaving it out could raise the mean, and raising would lose the run."""
        try:
            score = self._scorer(answer, reference)
            if hasattr(score, "__float__") and 0 <= float(score) <= 1:
                return float(score)
            problem = f"it returned {quoted(score)} instead of a number from 0 to 1"
        except (Exception, SystemExit) as error:  # noqa: BLE001  # a user's code can raise anything
            problem = f"{type(error).__name__}: {error}"
        errors.append(printable(f"prompt {number}: {problem}"))
        return 0.0


def _choose_scorer(name: str, schema: object, schema_file: Path | None) -> Scorer:
    if schema_file is not None:
        require("jsonschema", extra="eval")
        from paceline.scoring.json_schema import schema_scorer  # noqa: PLC0415  # jsonschema is optional

        return schema_scorer(schema, display_name(schema_file))
    if name in _COMPARING:
        return _COMPARING[name]
    if ":" not in name:
        expected = f"{', '.join(_COMPARING)}, {_SCHEMA}, module:function or file.py:function"
        raise InvalidRequest("--scorer", expected=expected, got=name)
    return load_scorer(name, "--scorer")


def _references(prompt: Prompt, max_turns: int) -> Sequence[str | None]:
    """Return the reference of each turn that is run, without any reasoning."""
    references = prompt.references or [None] * len(prompt.turns)
    return [final_answer(reference or "") or None for reference in references[:max_turns]]
