"""The reader of traffic traces."""

import json

import pytest
from paceline.common.files.traces import TraceFormat, read_trace
from paceline.common.types.errors import InvalidRequest

HEADER = "time,prompt_tokens,output_tokens\n"
MOONCAKE = {"timestamp": 500, "input_length": 900, "output_length": 40, "hash_ids": [0]}
LATER = {"timestamp": 60_500, "input_length": 700, "output_length": 0}


@pytest.fixture
def read(tmp_path):
    def read_file(text, encoding="utf-8", **settings):
        (tmp_path / "t.csv").write_bytes(text.encode(encoding))
        return read_trace(tmp_path / "t.csv", TraceFormat(**settings))

    return read_file


def assert_two_requests(trace):
    assert trace.times.tolist() == pytest.approx([0, 60], abs=1e-3)
    assert (trace.prompt_tokens.tolist(), trace.output_tokens.tolist()) == ([900, 700], [40, 1])


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    "text",
    [
        "TIMESTAMP,ContextTokens,GeneratedTokens\r\n2023-11-16 18:15:46.2500000,900,40\r\n2023-11-16 18:16:46.25,700,0",
        "Timestamp,Model,Request tokens,Response tokens,Total tokens,Log Type\n3,a,900,40,940,API\n63,b,700,0,700,x",
        f"{json.dumps(LATER)}\r\n\r\n{json.dumps(MOONCAKE)}",
        json.dumps([MOONCAKE, LATER], indent=1),
        '0, 900, 40, more\n\n"60.0","700","1"',
        "0,5;900;40\n60,5;700;1",
        "0,900,40,1|2|3;4;5\n60,700,1,6",
        "0,000;900;40;1,5;2,5\n60,000;700;1",
        "0 900 40\n60 700 1",
        "time;in;out\r\n70,5;700;1\r\n10,5;900;40\r\n;;\r\n",
        "Zeit,Eingabe,Ausgabe\n0,900,40\n60,700,1",
        "time,completion_tokens,prompt_tokens\n0,40,900\n60,1,700",
        f",{HEADER}0,0,900,40\n1,60,700,1",
        "time,status,prompt,prompt_tokens,answer_tokens\n0,200,Hi,900,40\n60,200,Ho,700,1",
        f"{HEADER}0,900.0,4e1\n{HEADER}60,700.0,1.0",
        "Report, May, 2026\n\n# Exported: 1, 2\nOUTPUT TOKENS\tTime (min)\tPrompt Tokens \n40\t1\t900\n\t\t\n1\t2\t700",
        "sep=|\narrival_ms|input_tokens|output_tokens\n0|900|40\n60000|700|1",
        "timestamps,in,out\n1741082400000,900,40\n1741082460000,700,1",
        f"{HEADER}1741082400000000000,900,40\n1741082460000000000,700,1",
        "1741082400000000,900,40\n1741082460000000,700,1",
        "2026-03-01T12:00:00Z,900,40\n2026-03-01T17:31:00+05:30,700,1",
        'time,in,out,note\n0,900,40,"two\nlines"\n60,700,1,5" wide',
        pytest.param(f"0,900,40,{'a' * 150_000}\n60,700,1", id="long cell"),
    ],
)
def test_common_formats_are_read(read, text, encoding):
    assert_two_requests(read(text, encoding))


def test_the_encoding_of_ignored_text_does_not_matter(read):
    assert_two_requests(read("Zürich\ntime,in,out,city\n0,900,40,Zürich\n60,700,1,Genève", "cp1252"))


@pytest.mark.parametrize(
    ("text", "settings"),
    [
        (f"{HEADER}46000.5,900,40\n46000.500694444,700,1", {"time_unit": "days"}),
        (f"{HEADER}0,900,40\n60000,700,1", {"time_unit": "ms"}),
        ("0,900,40\n60000000000,700,1", {"time_unit": "ns"}),
        ("01/02/2026 10:00,900,40\n01/02/2026 10:01,700,1", {"time_format": "%d/%m/%Y %H:%M"}),
        (f'{HEADER}"1,000",900,40\n"1,060",700,1', {"decimal_mark": "point"}),
        ("time;in;out\n0;900,000;40\n60;700;1", {"decimal_mark": "comma"}),
        ("in,out,start,created\n900,40,0,5\n700,1,60,6", {"time_column": "Start"}),
        ("time,status,x,out\n0,200,900,40\n60,200,700,1", {"prompt_column": "3"}),
        ("time,in,total_tokens,x\n0,900,940,40\n60,700,701,1", {"output_column": "x"}),
    ],
)
def test_an_ambiguous_file_names_the_setting_that_settles_it(read, text, settings):
    with pytest.raises(InvalidRequest, match=f"--set '?workload.{next(iter(settings))}="):
        read(text)
    assert_two_requests(read(text, **settings))


def test_a_sparse_trace_without_a_header_is_in_seconds(read):
    assert "2 requests in 60,000 s" in read("0,900,40\n60000,700,1").summary()


@pytest.mark.parametrize(
    "line", ["1,2", "soon,1,1", "nan,1,1", "1,-1,1", "1,1,1e99", "1,1.5,1", "1,1,", "2026-03-01 12:00,1,1"]
)
def test_a_wrong_line_is_named(read, line):
    with pytest.raises(InvalidRequest, match=r"t\.csv, line 2: expected a (time|whole number)"):
        read(f"0,1,1\n{line}")


@pytest.mark.parametrize("line", ["soon,1,1", "1,x,1", "1,2", "n/a,n/a,n/a"])
def test_a_wrong_first_line_is_not_taken_for_a_title(read, line):
    with pytest.raises(InvalidRequest, match="line 2"):
        read(f"{HEADER}{line}\n0,1,1")


@pytest.mark.parametrize("line", ["[]", "{", '{"timestamp": 0}', json.dumps(LATER | {"timestamp": float("nan")})])
def test_a_wrong_json_line_is_named(read, line):
    with pytest.raises(InvalidRequest, match=r"t\.csv, line 2: expected"):
        read(f"{json.dumps(MOONCAKE)}\n{line}")


@pytest.mark.parametrize("last", ["c", 'c"'])
def test_a_stray_quote_cannot_hide_requests(read, last):
    with pytest.raises(InvalidRequest, match=r"line 2.*quotation mark"):
        read(f'time\tin\tout\tnote\n0\t900\t40\t"cut off\n5\t700\t20\tb\n9\t800\t30\t{last}\n')


def test_an_unquoted_decimal_comma_cannot_shift_the_columns(read):
    with pytest.raises(InvalidRequest, match="line 2: expected 3 cells"):
        read(f"{HEADER}0,5,900,40")


def test_an_empty_or_oversized_file_is_refused(read):
    for text in ("", HEADER, "[]"):
        with pytest.raises(InvalidRequest, match="at least one request"):
            read(text)
    with pytest.raises(InvalidRequest, match=r"at most 10 bytes.*max_trace_bytes"):
        read("0,900,40\n1,900,40", max_trace_bytes=10)


def as_json(records):
    return "\n".join(map(json.dumps, records))


def as_csv(records):
    rows = [records[0], *(record.values() for record in records)]
    return "\n".join(",".join(f'"{cell}"' for cell in row) for row in rows)


def requests(gap, *, start=0, time="timestamp", ids="hash_ids", num_ids=2):
    """Return 121 records with Mooncake's names. Two ids are what Mooncake has for their 800 tokens."""
    blocks = {ids: list(range(num_ids))} if num_ids else {}
    return [{time: start + n * gap, "input_length": 800, "output_length": 120, **blocks} for n in range(121)]


@pytest.mark.parametrize("write", [as_json, as_csv])
@pytest.mark.parametrize(
    ("records", "duration_s"),
    [
        (requests(5.0125), 601.5),
        (requests(5.0125, time="time"), 601.5),
        (requests(5.0125, num_ids=0), 601.5),
        (requests(0.125, num_ids=50), 15),  # as in Alibaba's Qwen traces
        (requests(250), 30),
        (requests(250.0, start=600_000), 30),
        (requests(250, start=1_741_082_400), 30_000),
        (requests(5, start=1_741_082_400_000), 0.6),
        (requests(250, time="timestampSec"), 30_000),
        (requests(2.5, time="Timestamp (ms)"), 0.3),
    ],
)
def test_the_time_unit_is_detected_alike_in_json_and_csv(read, write, records, duration_s):
    assert read(write(records)).duration_s == pytest.approx(duration_s, abs=1e-3)


@pytest.mark.parametrize("write", [as_json, as_csv])
@pytest.mark.parametrize(
    "records",
    [
        requests(5),
        requests(60),
        requests(5, time="time"),
        requests(250, time="time"),
        requests(600, num_ids=0),
        requests(600, num_ids=50),
        requests(50.125),
        requests(500.125, time="time", num_ids=0),
        requests(250, time="time_s", start=1_741_082_400_000),
    ],
)
def test_a_doubtful_time_unit_is_not_guessed(read, write, records):
    with pytest.raises(InvalidRequest, match=r"the times could be .*--set workload\.time_unit="):
        read(write(records))
    assert read(write(records), time_unit="s").time_unit == "s (workload.time_unit)"


@pytest.mark.parametrize("write", [as_json, as_csv])
@pytest.mark.parametrize("name", ["hashIds", "HASH_IDS", "hash-ids", " Hash IDs "])
def test_block_ids_are_found_in_any_spelling(read, write, name):
    trace = read(write(requests(250, ids=name)))
    assert (list(map(len, trace.block_ids)), trace.duration_s) == ([2] * 121, 30)


@pytest.mark.parametrize(
    "text",
    [
        as_json([MOONCAKE, {"TimeStamp": 60_500, "inputLength": 700, "Output-Length": 0}]),
        '{"ts": 0, "Usage": {"inputTokens": 900, "out": 40}}\n{"TS": 60, "input_tokens": 700, "out": 1}',
        '{"t": 0, "in": 900, "out": 40, "usage": {"In": 5}}\n{"t": 60, "IN": 700, "out": 1, "usage": {"in": 5}}',
        '{"t": 0, "in": 900, "out": 40, "id": 1, "_id": 2}\n{"t": 60, "in": 700, "out": 1}',
        f"{HEADER}0,900,40\nTime,Prompt Tokens,Output Tokens\n60,700,1",
    ],
)
def test_names_may_change_their_spelling_within_a_file(read, text):
    assert_two_requests(read(text))


def test_two_other_spellings_of_a_field_are_refused(read):
    with pytest.raises(InvalidRequest, match="line 2: expected one field for 'hash_ids'"):
        read(as_json([MOONCAKE, LATER | {"hashIds": [1], "HashIDs": [2]}]))
