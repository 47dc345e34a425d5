"""The scorers by themselves."""

import json
from fractions import Fraction

import pytest
from paceline.common.types.errors import InvalidRequest
from paceline.scoring.custom import load_scorer
from paceline.scoring.json_schema import schema_scorer
from paceline.scoring.numbers import final_number, is_ambiguous
from paceline.scoring.scorers import exact, final_answer, numeric


@pytest.mark.parametrize(
    ("text", "number"),
    [
        ("3 eggs, so she makes $1,234.50.", "1234.5"),
        ("It is 18.", "18"),
        ("a loss: -$5", "-5"),
        ("$-5", "-5"),
        ("−0.25 °C", "-0.25"),
        ("pages 10-15", "15"),
        ("about .5", "0.5"),
        ("so...5", "5"),
        ("1,2,3", "3"),
        ("1\u202f000\u202f000 €", "1000000"),
        ("1e-05", "0.00001"),
        ("3/4 of it", "0.75"),
        ("#### 72\nThat took 3 steps.", "72"),
        ("#### $ 1,000 in 2 days", "1000"),
        ("#### 1. Add\n2 + 2 = 4", "4"),
        ("#### Step 1\nIt is 4", "4"),
        (r"\boxed{\$70{,}000} after 2 years", "70000"),
        (r"\boxed{9,\!500}", "9500"),
        (r"\boxed{3 + 4 = 7 \text{ m}^2}", "7"),
        (r"\boxed{-\dfrac{1}{2}}", "-0.5"),
        (r"It is 6, within \boxed{}.", "6"),
    ],
)
def test_the_final_number_is_found(text, number):
    assert final_number(text) == Fraction(number)


def test_numbers_are_compared_by_value_and_exactly():
    assert numeric("It costs $18.00", "9 * 2 = 18\n#### 18") == 1
    assert numeric("10000000000000001", "10000000000000000") == 0
    assert numeric("9" * 5000, "9") == 0
    assert numeric("no idea", "no number") == 0
    assert numeric("0", "0") == 1


def test_other_notations_are_recognised():
    assert all(map(is_ambiguous, ("1,5", "1.234,50", "1 000", "0,125")))
    assert not any(map(is_ambiguous, ("1,500", "-$1,234.50", "3 + 4 = 7")))


def test_exact_match_ignores_only_outer_space_and_encoding_details():
    assert exact(" cafe\u0301\r\nau lait\n", "café\nau lait") == 1
    assert exact("Paris.", "Paris") == exact("paris", "Paris") == exact("", None) == 0


@pytest.mark.parametrize(
    ("completion", "answer"),
    [
        ("<think>7?</think>\n\n8", "8"),
        ("opened by the template: 7</think>8", "8"),
        ("\n<think>it is 8", ""),
        ("[THINK]7[/THINK]8", "8"),
        ("Use <think> and </think>.", "Use <think> and </think>."),
    ],
)
def test_reasoning_is_not_part_of_the_answer(completion, answer):
    assert final_answer(completion) == answer


def test_an_answer_must_be_json_that_matches_the_schema():
    schema = {"properties": {"n": {"$ref": "#/$defs/n"}}, "required": ["n"], "$defs": {"n": {"type": "number"}}}
    score = schema_scorer(schema)
    assert [score(text, None) for text in ('{"n": 1}', '```json\n{"n": 1}\n```')] == [1, 1]
    for text in ('{"n": "1"}', "{}", '{"n": NaN}', '{"n": 1', 'Sure: {"n": 1}', "", "[" * 100_000):
        assert score(text, None) == 0


def test_an_invalid_schema_or_a_reference_to_another_document_is_refused(tmp_path):
    other = tmp_path / "other.json"
    other.write_text(json.dumps({"type": "number"}))
    for schema in ({"type": "whole"}, {"items": {"$ref": other.as_uri()}}, {"$ref": "#/$defs/no"}, {"$schema": 1}):
        with pytest.raises(InvalidRequest, match=r"^schema: expected"):
            schema_scorer(schema)


def test_a_scorer_is_loaded_from_a_module():
    assert load_scorer("paceline.scoring.scorers:exact") is exact


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("def score(", "SyntaxError"),
        ("raise SystemExit(0)", "SystemExit"),
        ("score = 1", "a synchronous function"),
        ("def score(answer): ...", "takes .answer, reference."),
    ],
)
def test_an_unusable_scorer_is_refused(tmp_path, source, message):
    (tmp_path / "mine.py").write_text(source)
    with pytest.raises(InvalidRequest, match=message):
        load_scorer(f"{tmp_path}/mine.py:score")
