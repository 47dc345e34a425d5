"""The reader of prompt files and folders."""

import gzip
import json
import tracemalloc
from dataclasses import replace

import pytest
from paceline.common.files.prompts import MAX_LOADED_PROMPTS, Prompt, PromptFormat, load_prompts, read_prompts
from paceline.common.files.text import CHUNK_CHARS, MAX_RECORD_CHARS
from paceline.common.types.errors import InvalidRequest

SYSTEM = {"role": "system", "content": "Be brief."}
USER = {"role": "user", "content": "Why?"}
BRIEF = Prompt(("Why?",), "Be brief.")


@pytest.fixture
def read(tmp_path):
    def read_file(name, content, *options, encoding="utf-8", limit=0):
        path = tmp_path / name
        path.write_bytes(content if isinstance(content, bytes) else content.encode(encoding))
        return [replace(prompt, source="") for prompt in read_prompts(path, PromptFormat(*options), limit=limit)]

    return read_file


@pytest.mark.parametrize(
    ("record", "prompt"),
    [
        ({"turns": ["Why?"], "system": "Be brief."}, BRIEF),
        ({"turns": ["a\u2028b\x85c\u2029"], "prompt": "x"}, Prompt(("a\u2028b\x85c\u2029",))),
        (
            {"turns": ["a", "b"], "category": "math", "reference": ["1", 2]},
            Prompt(("a", "b"), None, ("1", "2"), "", "math"),
        ),
        ({"messages": [SYSTEM, USER]}, BRIEF),
        ({"Messages": [{"Role": "Developer", "Content": [{"type": "text", "text": "Be brief."}]}, USER]}, BRIEF),
        ({"messages": [SYSTEM, SYSTEM, USER, USER]}, Prompt(("Why?\n\nWhy?",), "Be brief.\n\nBe brief.")),
        ({"custom_id": "1", "body": {"model": "m", "messages": [SYSTEM, USER]}}, BRIEF),
        ({"custom_id": "1", "body": {"instructions": "Be brief.", "input": "Why?"}}, BRIEF),
        ({"params": {"system": [{"type": "text", "text": "Be brief."}], "messages": [USER]}}, BRIEF),
        (
            {"conversations": [{"from": who, "value": who[0]} for who in ("system", "human", "gpt", "human")]},
            Prompt(("h", "h"), "s", ("g", None)),
        ),
        ({"instruction": "Why?", "input": "", "output": "Moon."}, Prompt(("Why?",), None, ("Moon.",))),
        (
            {"instruction": "Say", "input": "ebb", "text": "x", "history": [["a", "b"]]},
            Prompt(("a", "Say\n\nebb"), None, ("b", None)),
        ),
        ({"PROMPT": "Why?", "System Prompt": "Be brief."}, BRIEF),
        ({"question": "1 + 1?", "answer": 2}, Prompt(("1 + 1?",), None, ("2",))),
    ],
)
def test_each_schema_is_read_from_lines_and_from_an_array(read, record, prompt):
    line = json.dumps(record, ensure_ascii=False)
    assert read("p.jsonl", f"{line}\n\n{line}") == [prompt] * 2
    assert read("p.txt", json.dumps([record] * 2, indent=1)) == [prompt] * 2


def test_a_category_is_one_label_however_its_accents_are_stored(read):
    assert {prompt.label for prompt in read("p.csv", "prompt,category\na,caf\u00e9\nb,cafe\u0301")} == {"caf\u00e9"}


def test_half_an_emoji_in_a_reference_answer_is_replaced(read):
    chat = [USER, {"role": "assistant", "content": "Ebb \ud83c"}]
    assert read("p.jsonl", json.dumps({"messages": chat})) == [Prompt(("Why?",), None, ("Ebb ?",))]


def test_the_chat_has_the_system_prompt_and_earlier_replies():
    prompt = Prompt(("Why?", "How?"), "Be brief.")
    assert prompt.messages() == [SYSTEM, USER]
    assert prompt.messages(["So."])[2:] == [
        {"role": "assistant", "content": "So."},
        {"role": "user", "content": "How?"},
    ]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("p.jsonl", '{"turns": ["Ebb, 🌊"]}\r\n \r\n\ufeff{"turns": ["b"]}\r\n'),
        ("p.txt", "Ebb, 🌊 \r\n\r\nb"),
        ("p.csv", "prompt\nEbb, 🌊\n\nb\n"),
        ("p.CSV", 'My prompts,\r\n,\r\nid, Prompt \r\n1, "Ebb, 🌊"\r\n,\r\nid,Prompt\r\n2,b\r\n'),
        ("p.csv", "sep=;\rQUESTION;note\rEbb, 🌊;x\rb\r"),
        ("p.tsv", "note\tprompt\t\nx\tEbb, 🌊\t\n\tb\t\n"),
    ],
)
def test_a_file_reads_the_same_however_it_was_saved(read, name, text, encoding):
    assert read(name, text, encoding=encoding) == [Prompt(("Ebb, 🌊",)), Prompt(("b",))]


def test_a_cell_keeps_its_line_breaks_and_may_hold_turns(read):
    assert read("p.csv", 'prompt,system\n"  a\r\n\r\n""b""",s') == [Prompt(('  a\n\n"b"',), "s")]
    assert read("p.csv", 'turns\n"[""a"", ""b""]"') == [Prompt(("a", "b"))]


@pytest.mark.parametrize(
    "line",
    [
        '{"turns": ["a"',
        *(json.dumps({"turns": turns}) for turns in ("Why?", {"a": 1}, [], [""], [1], ["Ebb \ud83c"])),
        '{"turns": ["a"], "turns": ["b"]}',
        '{"prompt": null}',
        '{"instruction": "a", "input": ["b"]}',
        '{"messages": [{"role": "narrator", "content": "a"}]}',
        '{"messages": [{"role": "user", "content": [{"type": "image_url"}]}]}',
        pytest.param("[" * 5000, id="deep"),
        pytest.param(f'{{"prompt": "{"a" * MAX_RECORD_CHARS}"}}', id="long"),
        "[]",
    ],
)
def test_an_invalid_record_is_refused_with_its_line(read, line):
    with pytest.raises(InvalidRequest, match=r"p\.jsonl, line 3: expected"):
        read("p.jsonl", f'{{"turns": ["a"]}}\n\n{line}\n{{"turns": ["a"]}}\n')


@pytest.mark.parametrize(("name", "text"), [("p.jsonl", "\n"), ("p.json", "[]"), ("p.csv", ""), ("p.csv", "prompt")])
def test_a_file_without_prompts_is_refused(read, name, text):
    with pytest.raises(InvalidRequest, match=f"none in .*{name}"):
        read(name, text)


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("p.json", '["a",\n"b"', "line 2.*the end of the file"),
        ("p.csv", 'id,prompt\n1,"a\n2,b\n', "line 2.*quotation mark"),
        ("p.csv", "id,prompt\n1,a, b\n", "line 2: expected 2 cells"),
        ("p.txt", "a\ncafé".encode("cp1252"), "line 2.*0xe9"),
        ("p.txt", "ab".encode("utf-16")[:-1], "truncated"),
        ("p.csv", "id,prompt\n1,\n", "line 2: expected text"),
        ("p.jsonl.gz", gzip.compress(b"a", mtime=0), "gzip"),
    ],
)
def test_an_invalid_file_is_refused(read, name, content, message):
    with pytest.raises(InvalidRequest, match=message):
        read(name, content)


@pytest.mark.parametrize(
    ("name", "text", "flag", "options"),
    [
        ("p.jsonl", '{"frage": "a"}', "--input-field", ("auto", "Frage")),
        ("p.jsonl", '{"prompt": "x", "question": "a"}', "--input-field", ("auto", "question")),
        ("p.csv", "id;frage\n1;a", "--input-field", ("auto", "frage")),
        ("p.csv", "a", "--input-format lines", ("lines",)),
        ("p.txt", "prompt\na", "--input-format csv", ("csv",)),
    ],
)
def test_an_ambiguous_file_names_the_flag_that_settles_it(read, name, text, flag, options):
    with pytest.raises(InvalidRequest, match=flag):
        read(name, text)
    assert read(name, text, *options) == [Prompt(("a",))]


def test_what_is_left_out_of_a_chat_is_reported(read, caplog):
    call = {"role": "assistant", "content": None, "tool_calls": [{"id": "1"}]}
    chats = [[SYSTEM], [SYSTEM, USER, call, {"role": "tool", "content": "42"}]]
    assert read("p.jsonl", "\n".join(json.dumps({"messages": chat, "tools": [{}]}) for chat in chats)) == [BRIEF]
    assert "without a user message (1, the first on line 1)" in caplog.text
    assert "tool definitions" in caplog.text
    assert "tool calls and their results (2, the first on line 2)" in caplog.text


def test_a_folder_is_read_by_file(tmp_path, caplog):
    with pytest.raises(InvalidRequest, match="a folder with files"):
        load_prompts(tmp_path)
    (tmp_path / "math.jsonl").write_text('{"turns": ["a"], "category": "sums"}\n{"turns": ["b"]}')
    (tmp_path / "code.csv").write_text("prompt\nc\nd")
    (tmp_path / "results.json").write_text('{"model": "m"}')
    (tmp_path / "notes.txt").write_text("e")
    (tmp_path / "README.md").write_text("not prompts")
    found = [(prompt.source, prompt.label, *prompt.turns) for prompt in load_prompts(tmp_path, limit=1)]
    assert found == [("code", "code", "c"), ("math", "sums", "a")]
    assert "results.json" in caplog.text
    assert "notes.txt" in caplog.text
    assert load_prompts(tmp_path, PromptFormat("lines")) == [Prompt(("e",), source="notes")]


def test_a_record_may_cross_the_end_of_a_chunk_anywhere(read):
    record = '{"prompt": "\\ud83c\\udf0a", "n": -1.5e3, "b": false}'
    for offset in range(len(record) + 2):
        assert read("p.json", f"[{' ' * (CHUNK_CHARS - offset)}{record}, {record}]") == [Prompt(("🌊",))] * 2


@pytest.mark.parametrize(
    ("name", "head", "record", "tail"),
    [("p.json", "[", '{"prompt": "%s"},', '"a"]'), ("p.csv", "prompt\n", "%s\n", "a"), ("p.txt", "", "%s\n", "a")],
)
def test_a_file_is_streamed(tmp_path, name, head, record, tail):
    (path := tmp_path / name).write_text(head + record % ("a" * 20_000) * 1000 + tail)
    tracemalloc.start()
    try:
        assert sum(1 for _ in read_prompts(path)) == 1001
        assert tracemalloc.get_traced_memory()[1] < path.stat().st_size / 4
    finally:
        tracemalloc.stop()


def test_reading_stops_at_the_limit_and_loading_is_bounded(read, tmp_path):
    assert len(read("p.jsonl", '"a"\n"b"\nnot JSON', limit=2)) == 2
    (tmp_path / "p.txt").write_text("a\n" * (MAX_LOADED_PROMPTS + 1))
    with pytest.raises(InvalidRequest, match="--limit"):
        load_prompts(tmp_path / "p.txt")
