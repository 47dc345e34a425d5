"""Reference answers, and the fields of a prompts file that are not sent."""

import json

import pytest
from paceline.common.files.answers import read_answers
from paceline.common.files.prompts import PromptFormat, load_prompts
from paceline.common.types.errors import InvalidRequest

SCORED = PromptFormat(scored=True)
CHAT = [{"role": "user", "content": "Why?"}, {"role": "assistant", "content": "5"}]


@pytest.fixture
def write(tmp_path):
    def write_file(suffix, content):
        path = tmp_path / f"f.{suffix}"
        path.write_text(content if isinstance(content, str) else json.dumps(content))
        return path

    return write_file


@pytest.mark.parametrize(
    ("suffix", "text", "answers"),
    [
        ("csv", '"Cork, Ireland"\nOslo', ["Cork, Ireland", "Oslo"]),
        ("csv", "Cork, Ireland\nOslo\n1,000\n7", ["Cork, Ireland", "Oslo", "1,000", "7"]),
        ("csv", '"1,200"\n"2,400"', ["1,200", "2,400"]),
        ("tsv", '"a ""b""\nc"\nd,e', ['a "b"\nc', "d,e"]),
        ("csv", "Answer\n1,200\n2,400", ["1,200", "2,400"]),
        ("csv", "Quiz\nid;Answer\n1;a,b\n;\n2;c", ["a,b", "c"]),
        ("csv", ",answer\n0,120\n1,240", ["120", "240"]),
        ("csv", "input\noutput", ["input", "output"]),
        ("txt", '1,200\n5,400\n"a"', ["1,200", "5,400", '"a"']),
        ("txt", "1,000\n2,000", ["1,000", "2,000"]),
        ("txt", "1.5\n2.5", ["1.5", "2.5"]),
        ("jsonl", '{"output": "0", "answer": 0, "reference": null}', ["0"]),
    ],
)
def test_answers_are_read(write, suffix, text, answers):
    assert read_answers(write(suffix, text)) == answers


@pytest.mark.parametrize(
    ("suffix", "text", "message"),
    [
        *((suffix, "1,120\n2,240", "line 1.*row number") for suffix in ("csv", "tsv", "txt")),
        ("txt", "1. Cork\n2. Oslo", "line 1.*row number"),
        ("txt", "a\tCork\nb\tOslo", "line 1.*one column"),
        ("csv", "17,120\n4,240", "line 1.*one column"),
        ("csv", "a;Cork\nb;Oslo", "line 1.*one column"),
        ("csv", "Oslo\nBergen\nCork,Corcaigh", "line 3.*one column"),
        ("csv", 'Oslo\n"Cork\nBergen', "line 2.*quotation mark"),
        ("csv", "id,answer\n1,1,200", "line 2.*2 cells"),
        ("csv", "id,answer\n1,\n2,4", "line 2.*text or a number"),
        ("csv", "output,answer\n5,4", "line 2.*'output', 'answer'"),
        ("jsonl", '{"output": 5, "answer": 4}', "line 1.*'output', 'answer'"),
        ("jsonl", '{"answer": NaN}', "line 1.*text or a number"),
    ],
)
def test_ambiguous_answers_are_refused(write, suffix, text, message):
    with pytest.raises(InvalidRequest, match=message):
        read_answers(write(suffix, text))


@pytest.mark.parametrize(
    "fields",
    [
        {"answer": ["Cork", "Corcaigh"]},
        {"answer": [["Cork", "Corcaigh"]]},
        {"answer": {"text": "Cork"}},
        {"answer": ["Cork"], "turns": ["a", "b"]},
        {"answer": "4", "output": "5"},
        {"answer": "4", "Answer": "5"},
        {"answer": "4", "messages": CHAT},
        {"gold_answer": "4", "response": "5"},
    ],
)
def test_an_ambiguous_reference_is_refused_for_scoring_and_otherwise_left_out(write, caplog, fields):
    path = write("jsonl", {"question": "Why?", **fields})
    with pytest.raises(InvalidRequest, match=r"line 1.*answer['`]"):
        load_prompts(path, SCORED)
    assert load_prompts(path)[0].references == ()
    assert "ambiguous reference" in caplog.text


def test_two_answer_columns_must_agree(write):
    with pytest.raises(InvalidRequest, match=r"line 3.*one field"):
        load_prompts(write("csv", "prompt,answer,Answer\na,1,1\nb,1,2"), SCORED)


@pytest.mark.parametrize(
    ("record", "field"),
    [
        ({"question": "Which?", "choices": ["cod", "oak"], "answer": 0}, "choices"),
        ({"question": "Which?", "Option A": "cod"}, "optiona"),
        ({"question": "Which?", "A": 0}, "a"),
        ({"question": "High?", "passage": "It is."}, "passage"),
        ({"question": "High?", "bulletin": "The tide is high."}, "bulletin"),
        ({"prompt": "High?", "context": "It is."}, "context"),
        ({"messages": CHAT, "documents": [{"text": "It is."}]}, "documents"),
        ({"turns": ["High?"], "system_prompt": "Be brief."}, "systemprompt"),
    ],
)
def test_a_part_of_the_task_that_is_not_sent_is_reported(write, caplog, record, field):
    load_prompts(write("jsonl", record))
    assert f"left out `{field}`" in caplog.text


@pytest.mark.parametrize(
    "record",
    [
        {"question": "High?", "context": "Yes", "id": 1, "tags": ["sea"], "solution": "Look at the tide table."},
        {"prompt": "It is. High?", "passage": "It is.", "choices": [], "System Prompt": "Brief"},
        {"custom_id": "1", "body": {"messages": CHAT, "stop": ["."]}},
    ],
)
def test_annotations_and_fields_that_are_sent_are_not_reported(write, caplog, record):
    load_prompts(write("jsonl", record))
    assert not caplog.text
