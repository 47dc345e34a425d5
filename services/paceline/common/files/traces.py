"""The reader of traffic traces, in CSV or JSON. ``docs/files.md`` describes the formats."""

import re
import zlib
from array import array
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, takewhile
from pathlib import Path
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray
from pydantic import BaseModel, ConfigDict, Field

from paceline.common.files.json_records import json_records, looks_like_json
from paceline.common.files.tables import SEPARATORS, first_rows, normalise_name, read_rows, split_line
from paceline.common.files.text import TextFile, open_text
from paceline.common.files.trace_columns import ROLES, ColumnError, TimeUnit, count_known, find_columns
from paceline.common.files.trace_units import UNITS_PER_SECOND, AmbiguousUnit, detect_unit
from paceline.common.files.trace_values import MAX_TOKENS, NUMBERS, ValueParser, ValueProblem
from paceline.common.types.errors import Described, InvalidRequest, fields_of, quoted

MAX_TRACE_BYTES = 256 << 20
MAX_DURATION_DAYS = 366
_BLOCKS_FIELD = "hash_ids"
_REQUEST = "a time, prompt tokens and output tokens"
_UNIT_HINT = "give their unit with --set workload.time_unit=s, ms, us, ns, min, h or days"
_BLOCK_ID = re.compile(r"([-\w/+]+)(?:\.0+)?", re.ASCII)
_NO_BLOCKS = frozenset({"-", "n/a", "na", "nan", "none", "null"})
_NUMERIC = re.compile(r"[-+]?(\d+([.,]\d{3})*([.,]\d*)?|\.\d+)(e[-+]?\d+)?", re.IGNORECASE)


class TraceFormat(BaseModel):
    """Settles what a file leaves ambiguous. The fields are keys of a scenario's ``workload``."""

    model_config = ConfigDict(frozen=True, use_attribute_docstrings=True)

    time_column: str = ""
    """Name or number (from 1) of the trace's time column. Empty detects it."""
    prompt_column: str = ""
    """Name or number of the trace's column of prompt tokens. Empty detects it."""
    output_column: str = ""
    """Name or number of the trace's column of output tokens. Empty detects it."""
    time_unit: TimeUnit | None = None
    """Unit of numeric times in the trace: s, ms, us, ns, min, h or days. Null detects it."""
    time_format: str = ""
    """strptime format of dates in the trace, if they are not in ISO 8601."""
    decimal_mark: Literal["", "point", "comma"] = ""
    """Decimal mark of the trace, `point` or `comma`; the other one then separates thousands."""
    max_trace_bytes: int = Field(MAX_TRACE_BYTES, ge=1)
    """A larger trace is refused. Reading one takes about 60 bytes of memory per request."""

    @property
    def columns(self) -> tuple[str, str, str]:
        return self.time_column, self.prompt_column, self.output_column


AUTO = TraceFormat()


@dataclass(frozen=True, slots=True)
class Trace:
    """Requests in arrival order, as [N] arrays."""

    times: NDArray[np.float64]  # seconds since the first request
    prompt_tokens: NDArray[np.int64]
    output_tokens: NDArray[np.int64]
    name: str
    columns: tuple[str, ...]  # empty if the file has no header
    time_unit: str  # and how it was determined
    block_ids: Sequence[Sequence[int]] = ()  # of each prompt's blocks, if the file has any

    @property
    def duration_s(self) -> float:
        return float(self.times[-1])

    def summary(self) -> str:
        """Say how the file was read, so that the user can notice a wrong unit or column."""
        columns = ", ".join(map(quoted, self.columns)) or "columns without a header"
        requests = f"{len(self.times):,} request{'s' * (len(self.times) > 1)}"
        reuse = "; prefix reuse from 'hash_ids'" if self.block_ids else ""
        return (
            f"{self.name}: {requests} in {round(self.duration_s, 3):,.12g} s; "
            f"time, prompt and output tokens from {columns}; times in {self.time_unit}{reuse}"
        )


@dataclass(frozen=True, slots=True)
class _Source:
    columns: tuple[str, ...]
    parser: ValueParser
    requests: Iterator[tuple[int, Sequence[object]]]  # a line, and its value for each role and for `hash_ids`


def read_trace(path: Path, file_format: TraceFormat = AUTO) -> Trace:
    """Raises InvalidRequest, naming the line or the setting that settles it, if the file is invalid or ambiguous."""
    with open_text(path, "workload.trace") as file:
        file.limit_size(file_format.max_trace_bytes, "use a part of it, or raise --set workload.max_trace_bytes=BYTES")
        is_json = looks_like_json(file) or '\n{"' in file.head[:1000]  # then an error names the text above the JSON
        source = _json_source(file, file_format) if is_json else _table_source(file, file_format)
        try:
            return _build(file, source, file_format)
        except MemoryError:
            expected = "a trace that fits in memory"
            raise InvalidRequest(file.name, expected=expected, got=Described("a larger one")) from None


def _build(file: TextFile, source: _Source, file_format: TraceFormat) -> Trace:
    raw_times, prompts, outputs = array("d"), array("q"), array("q")
    parser = source.parser
    block_ids: dict[int, Sequence[int]] = {}
    for line, values in source.requests:
        if values[3] and (ids := _block_ids(values[3])):
            block_ids[len(raw_times)] = ids
        try:
            raw_times.append(parser.time(values[0]))
            prompts.append(parser.tokens(values[1]))
            outputs.append(parser.tokens(values[2]))
        except ValueProblem as problem:
            role = len(raw_times) + len(prompts) - 2 * len(outputs)  # how many values of this request were valid
            tokens = f"a whole number of {ROLES[role]} tokens up to {MAX_TOKENS:,}"
            expected = tokens if role else "a time (ISO 8601 or a number)"
            raise file.error(line, expected=expected, got=values[role], hint=str(problem)) from None
    if not raw_times:
        raise _no_requests(file)
    times = np.frombuffer(raw_times)
    blocks = [(prompts[index], len(ids)) for index, ids in block_ids.items()]
    with np.errstate(over="ignore", invalid="ignore"):  # absurd times fail the check of the duration
        unit, evidence = _time_unit(file, source, times, blocks, file_format.time_unit)
        order = np.lexsort((np.asarray(outputs), np.asarray(prompts), times))
        times = times[order] / UNITS_PER_SECOND[unit]
        times -= times[0]
    if not times[-1] <= MAX_DURATION_DAYS * 86400:
        expected = f"times that span at most {MAX_DURATION_DAYS} days"
        got = Described(f"{times[-1] / 86400:.6g} days, from {min(raw_times):.15g} to {max(raw_times):.15g} {unit}")
        raise InvalidRequest(file.name, expected=expected, got=got, hint=f"remove stray times, or {_UNIT_HINT}")
    return Trace(
        times,
        np.asarray(prompts)[order],
        np.asarray(outputs)[order],
        file.name,
        source.columns,
        f"{unit} ({evidence})",
        [block_ids.get(index, ()) for index in order.tolist()] if block_ids else (),
    )


def _block_ids(value: object) -> Sequence[int]:
    """Read a list of numbers or hashes, or a table's cell with one. Only their equality matters."""
    words = _BLOCK_ID.findall(str(value))
    return array("I", (zlib.crc32(word.encode()) for word in words if word.lower() not in _NO_BLOCKS))


def _time_unit(
    file: TextFile,
    source: _Source,
    times: NDArray[np.float64],
    blocks: Sequence[tuple[int, int]],
    given: TimeUnit | None,
) -> tuple[TimeUnit, str]:
    """Return the unit and the evidence for it."""
    if source.parser.time_kind != NUMBERS:
        return "s", f"from {source.parser.time_kind}"
    if given:
        return given, "workload.time_unit"
    try:
        return detect_unit(times, source.columns, blocks)
    except AmbiguousUnit as options:
        raise InvalidRequest(file.name, problem=f"the times could be {options}", hint=_UNIT_HINT) from None


def _no_requests(file: TextFile) -> InvalidRequest:
    return InvalidRequest("workload.trace", expected="at least one request", got=Described(f"none in {file.name}"))


def _columns(
    file: TextFile, line: int, names: Sequence[str], file_format: TraceFormat, *, ordered: bool
) -> tuple[int, ...]:
    try:
        return find_columns(names, file_format.columns, ordered=ordered)
    except ColumnError as error:
        raise file.error(line, expected=error.expected, got=", ".join(names), hint=error.hint) from None


def _json_source(file: TextFile, file_format: TraceFormat) -> _Source:
    records = ((line, _json_fields(file, line, record)) for line, record in json_records(file))
    if (first := next(records, None)) is None:
        raise _no_requests(file)
    names = list(first[1])
    columns = tuple(names[index] for index in _columns(file, first[0], names, file_format, ordered=False))

    def requests() -> Iterator[tuple[int, Sequence[object]]]:
        for line, fields in chain([first], records):
            found = [_spelling(file, line, fields, name) for name in (*columns, _BLOCKS_FIELD)]
            if None in found[: len(ROLES)]:
                expected = f"a JSON object with {', '.join(map(quoted, columns))}"
                raise file.error(line, expected=expected, got=fields_of(fields))
            yield line, [None if name is None else fields[name] for name in found]

    parser = ValueParser(file_format.time_format, file_format.decimal_mark, ",")
    return _Source(columns, parser, requests())


def _json_fields(file: TextFile, line: int, record: object) -> dict[str, Any]:
    if not isinstance(record, dict):
        raise file.error(line, expected="a JSON object", got=record)
    # Logs of OpenAI's and Anthropic's responses have the token counts under `usage`.
    name = _spelling(file, line, record, "usage")
    if name is None or not isinstance(record[name], dict):
        return record
    outer = set(map(normalise_name, record))
    return {key: value for key, value in record[name].items() if normalise_name(key) not in outer} | record


def _spelling(file: TextFile, line: int, fields: Mapping[str, object], name: str) -> str | None:
    """Return the record's own spelling of ``name``, if it has that field."""
    if name in fields:
        return name
    wanted = normalise_name(name)
    found = [key for key in fields if normalise_name(key) == wanted]
    if len(found) > 1:
        raise file.error(line, expected=f"one field for {quoted(name)}", got=found, hint="remove all but one")
    return found[0] if found else None


def _find_table(file: TextFile, file_format: TraceFormat) -> tuple[int, str, list[str]]:
    """Return the line of the first request, the separator, and the header, which is empty if there is none."""
    rows = list(first_rows(file, SEPARATORS + " "))
    if not rows:
        raise _no_requests(file)
    for line, splits in takewhile(lambda row: not _data_separator(row[1], min_numbers=2), rows):
        for separator in SEPARATORS:
            if count_known(splits[separator], file_format.columns) == len(ROLES):
                return line + 1, separator, splits[separator]
    # Without a header of known names, one number makes a row data, so that a damaged request is not skipped as a title.
    for index, (line, splits) in enumerate(rows):
        if separator := _data_separator(splits, min_numbers=1):
            for header_line, above in reversed(rows[:index]):
                if sum(map(bool, above[separator])) > 1 and not above[separator][0].startswith("# "):
                    return header_line + 1, separator, above[separator]
            return line, separator, []
    line, splits = rows[0]
    raise file.error(line, expected=f"a header, or {_REQUEST}", got=max(splits.values(), key=len))


def _data_separator(splits: Mapping[str, Sequence[str]], min_numbers: int) -> str:
    """Return the separator with which a line looks like a request, if there is one."""
    scores = {}
    for separator, cells in splits.items():
        numeric = [bool(len(cell) < 64 and _NUMERIC.fullmatch(cell)) for cell in cells]
        if len(cells) >= len(ROLES) and sum(numeric) >= (len(cells) if separator == " " else min_numbers):
            scores[separator] = sum(numeric[: len(ROLES)]), len(cells)  # later cells may contain other separators
    return max(scores, key=scores.__getitem__, default="")


def _table_source(file: TextFile, file_format: TraceFormat) -> _Source:
    first_line, separator, header = _find_table(file, file_format)
    if header:
        indices = _columns(file, first_line - 1, header, file_format, ordered=True)
    else:
        indices = tuple(_column_number(file, role, choice) for role, choice in enumerate(file_format.columns))
    time, prompt, output = indices
    width = max(indices) + 1
    names = list(map(normalise_name, header))
    blocks = names.index(key) if (key := normalise_name(_BLOCKS_FIELD)) in names else None

    def requests() -> Iterator[tuple[int, Sequence[object]]]:
        for line, cells, lines in read_rows(file, separator, first_line, strict=False):
            if len(lines) > 1 and any(_is_request(split_line(text, separator), indices) for text in lines[1:]):
                hint = "a quotation mark that is not closed would hide the requests below it"
                raise file.error(line, expected="one request", got=lines[0], hint=hint)
            if len(cells) < width:
                raise file.error(line, expected=_REQUEST, got=lines[0])
            if header and len(cells) > len(header) and cells[len(header)].strip().isdecimal():
                hint = "put numbers that contain the separator in quotation marks"
                raise file.error(line, expected=f"{len(header)} cells, as in the header", got=lines[0], hint=hint)
            # Concatenated files repeat the header.
            if not header or cells[prompt].isdecimal() or normalise_name(cells[prompt]) != names[prompt]:
                block_ids = cells[blocks] if blocks is not None and blocks < len(cells) else ""
                yield line, (cells[time], cells[prompt], cells[output], block_ids)

    columns = tuple(header[index] for index in indices) if header else ()
    parser = ValueParser(file_format.time_format, file_format.decimal_mark, separator)
    return _Source(columns, parser, requests())


def _column_number(file: TextFile, role: int, choice: str) -> int:
    if choice and not re.fullmatch(r"[1-9][0-9]{0,5}", choice):
        expected = f"a number from 1, because {file.name} has no header"
        raise InvalidRequest(f"workload.{ROLES[role]}_column", expected=expected, got=choice)
    return int(choice) - 1 if choice else role


def _is_request(cells: Sequence[str], indices: Sequence[int]) -> bool:
    return len(cells) > max(indices) and all(cells[index][:1].isdecimal() for index in indices)
