"""Reconstruct responses from an audit log, and verify the records that they are made of."""

import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from paceline.common.types.errors import InvalidRequest, NotFound
from paceline.common.types.messages import HEAD
from paceline.common.types.response_ids import has_nonce, possible_request_ids, response_id_of_item
from paceline.router.audit.anchors import Anchors, anchor_folder, read_anchors
from paceline.router.audit.chain import encode, is_being_written, list_log_files, parse_line, read_log_lines
from paceline.router.audit.index import REQUEST, build_index, load_index
from paceline.router.audit.records import SOURCE_LETTERS, Record
from paceline.router.audit.shared_inputs import InputUnpacker
from paceline.router.audit.verification import ChainCheck

MAX_FINDINGS = 8  # per response
_SOURCES = {letter: source.name.lower() for source, letter in SOURCE_LETTERS.items()}
_ROUND = b' {"kind":"round","session":"'
# A record without these fields is damaged, and is left out.
_REQUIRED = {
    "file": {"router"},
    "request": {"session", "time", "request_id", "tenant", "domain", "model", "choice", "prompt_version", "trace_id"}
    | {"content", "prompt_hash", "resumed_at", "options"},
    "pairing": {"session"},
    "round": {"session", "time", "round", "index", "sources", "us"},
    "end": {"session", "time"},
    "decision": set(),
}


@dataclass(frozen=True, slots=True)
class Search:
    """How to read a log. The filters only save work; they may let other requests through."""

    anchors: str | Path | None = None
    on_unreadable: Callable[[Path, Exception], object] | None = None  # Called for a file that is then skipped.
    since: float = 0.0
    request_ids: tuple[str, ...] = ()
    on_finding: Callable[[str], object] | None = None  # Called for each fault that taints a wanted request.


EVERYTHING = Search()


@dataclass(frozen=True, slots=True)
class AuditedToken:
    """One output token. ``model`` is its author: the draft model if it was accepted, otherwise the target."""

    index: int
    id: int | None
    text: str | None
    source: str
    model: str
    fingerprint: str
    drafter: str
    position: int | None  # Position of the draft token that was accepted or corrected.
    confidence: float | None  # The drafter's confidence in that draft token.
    round: int
    pairing: Record


@dataclass(slots=True)
class AuditedResponse:
    """One session as one router recorded it. ``_merge_resumed`` combines the parts of a resumed session."""

    request: Record
    router: Record  # The header record of its log file.
    rounds: list[tuple[Record, Record]] = field(default_factory=list)  # (round record, its pairing)
    pairing: Record = field(default_factory=dict)  # The latest pairing.
    end: Record = field(default_factory=dict)  # Empty if it is still running or its router crashed.
    decisions: list[Record] = field(default_factory=list)  # Guardrail decisions made while it ran.
    resumes: list[Record] = field(default_factory=list)
    # Complete only once the log has been read to the end:
    findings: list[str] = field(default_factory=list)  # Why its records cannot be trusted.
    warnings: list[str] = field(default_factory=list)  # Why they could not be fully verified.

    @property
    def outcome(self) -> str:
        return str(self.end.get("finish") or self.end.get("error") or "unfinished")

    @property
    def numerics_classes(self) -> list[str]:
        """The classes that computed its tokens, in order. A failover can add one."""
        return list(dict.fromkeys(filter(None, (token.pairing.get("numerics_class") for token in self.tokens()))))

    def tokens(self) -> list[AuditedToken]:
        """Return the tokens in order. If two routers committed an index, the client received the later token."""
        found = {token.index: token for record, pairing in self.rounds for token in _tokens(record, pairing)}
        return [found[index] for index in sorted(found)]


def _tokens(record: Record, pairing: Record) -> Iterator[AuditedToken]:
    for position, letter in enumerate(record["sources"]):
        accepted = letter == "A"
        verified = letter in "AC"
        model = record.get("proposer", "") if accepted else pairing.get("model", "")
        key = "fingerprint" if not accepted else "draft_fingerprint" if model == pairing.get("draft_model") else ""
        if accepted and record.get("drafter") == HEAD:
            key = "head_fingerprint"
        columns = (record.get(name, ())[position:] for name in ("ids", "texts", "permille"))
        token_id, text, permille = (column[0] if column else None for column in columns)
        yield AuditedToken(
            index=record["index"] + position,
            id=token_id,
            text=text,
            source=_SOURCES.get(letter, "unknown"),
            model=model,
            fingerprint=pairing.get(key, ""),
            drafter=record.get("drafter", ""),
            position=position if verified else None,
            confidence=permille / 1000 if verified and permille is not None else None,
            round=record["round"],
            pairing=pairing,
        )


def require_files(folder: Path) -> dict[str, Path]:
    """Return the folder's log files. Raises InvalidRequest if there are none."""
    files = list_log_files(folder)
    if not files:
        hint = "routers write it to the folder set in audit.folder"
        raise InvalidRequest("folder", expected="an audit log", got=str(folder), hint=hint)
    return files


def read_events(
    folder: Path, wanted: Callable[[Record], bool], *, rounds: bool = True, search: Search = EVERYTHING
) -> Iterator[tuple[AuditedResponse, Record]]:
    """Yield each record of the ``wanted`` requests with its response so far, whose ``rounds`` stay empty.

    Raises InvalidRequest if the folder has no log. Without ``on_unreadable``, also raises as ``read_log_lines`` does.
    """
    by_router: dict[str, dict[str, AuditedResponse]] = {}  # Running sessions by router, then session id.
    for name, path in require_files(folder).items():
        if _can_skip(path, search, by_router):
            continue
        reader = _FileReader(name, by_router, wanted, search, rounds=rounds)
        try:
            yield from reader.read(path)
        except (OSError, InvalidRequest) as error:
            if search.on_unreadable is None:
                raise
            reader.distrust(str(error))
            search.on_unreadable(path, error)


def _can_skip(path: Path, search: Search, by_router: dict[str, dict[str, AuditedResponse]]) -> bool:
    if not (search.since or search.request_ids):
        return False
    index = load_index(path)
    if index is None and not is_being_written(path):
        with suppress(OSError, InvalidRequest):  # Reading the file reports these.
            index = build_index(path)
    if index is None or by_router.get(index.router):  # A session may continue in its router's next file.
        return False
    return index.latest < search.since or bool(
        search.request_ids and not any(map(index.may_contain, search.request_ids))
    )


class _FileReader:
    """Reads one file. The chain is checked from each wanted request until the first anchor after its end."""

    def __init__(
        self,
        name: str,
        by_router: dict[str, dict[str, AuditedResponse]],
        wanted: Callable[[Record], bool],
        search: Search,
        *,
        rounds: bool,
    ) -> None:
        self._name = name
        self._by_router = by_router
        self._wanted = wanted
        self._search = search
        self._rounds = rounds
        self._header: Record = {}
        self._inputs = InputUnpacker()
        self._header_findings: list[str] = []
        self._running: dict[str, AuditedResponse] = {}
        self._unconfirmed = [self._header_findings]  # The findings of whatever ended after the latest anchor.

    def read(self, path: Path) -> Iterator[tuple[AuditedResponse, Record]]:
        search = self._search
        folder = anchor_folder(path.parent, search.anchors)
        is_open = is_being_written(path)  # Then its latest records are about to be anchored.
        try:
            anchors = read_anchors(folder, self._name)
        except OSError:
            anchors = Anchors()
        warning = f"records of {self._name} have no readable anchor in {folder}, so they could be forged"
        chain = ChainCheck(self._name, anchors)
        markers = [encode(request_id) for request_id in search.request_ids] or [REQUEST]
        num_skipped, skipped = 0, b""
        for line in read_log_lines(path):
            if not (self._running or self._unconfirmed or any(map(line.__contains__, markers))):
                num_skipped, skipped = num_skipped + 1, line
                continue
            if num_skipped:
                chain.skip(num_skipped, skipped)
                num_skipped = 0
            finding = chain.check(line)
            record = self._parse(line)
            response = self._apply(record)
            if finding:
                self.distrust(finding)
            if chain.at_anchor:
                self._unconfirmed.clear()
            if response is not None:
                unanchored = chain.number > chain.last_anchored and not (is_open and anchors.found)
                if unanchored and warning not in response.warnings:
                    response.warnings.append(warning)
                yield response, record
        if not num_skipped and (finding := chain.finish()):
            self.distrust(finding)

    def distrust(self, finding: str) -> None:
        """A forger can move a break in the chain to any later record, so it taints everything not yet confirmed."""
        tainted = (*self._unconfirmed, *(response.findings for response in self._running.values()))
        if self._search.on_finding is not None and any(findings is not self._header_findings for findings in tainted):
            self._search.on_finding(f"{self._name}: {finding}")
        for findings in tainted:
            if len(findings) < MAX_FINDINGS:
                findings.append(f"{self._name}: {finding}")

    def _parse(self, line: bytes) -> Record:
        _, is_round, rest = line.partition(_ROUND)
        if is_round and not (self._rounds and rest.partition(b'"')[0].decode(errors="replace") in self._running):
            return {}  # Most lines are rounds of other sessions, so skip parsing them.
        record = parse_line(line)
        required = _REQUIRED.get(str(record.get("kind")))
        return record if required is not None and required <= record.keys() else {}

    def _apply(self, record: Record) -> AuditedResponse | None:
        if not record:
            return None
        with suppress(TypeError):
            has_input = record["kind"] != "request" or self._inputs.unpack(record)
            if record["kind"] == "file":
                self._header, self._running = record, self._by_router.setdefault(record["router"], {})
            elif record["kind"] == "request" and self._wanted(record):
                if (replaced := self._running.get(record["session"])) is not None:
                    self._unconfirmed.append(replaced.findings)
                findings = list(self._header_findings)
                if not has_input:
                    findings.append(f"{self._name}: the record with its prompt is missing or was changed")
                self._running[record["session"]] = AuditedResponse(record, self._header, findings=findings)
            response = _apply_record(self._running, record)
            if response is not None and record["kind"] == "end":
                self._unconfirmed.append(response.findings)
            return response
        return None


def _apply_record(sessions: dict[str, AuditedResponse], record: Record) -> AuditedResponse | None:
    if record["kind"] == "decision":
        for running in sessions.values():
            running.decisions.append(record)
    response = sessions.get(record.get("session", ""))
    if response is not None and record["kind"] == "pairing":
        response.pairing = {name: value for name, value in record.items() if name not in {"kind", "session"}}
    elif response is not None and record["kind"] == "end":
        sessions.pop(record["session"]).end = record
    return response


def read_responses(
    folder: Path, wanted: Callable[[Record], bool], search: Search = EVERYTHING
) -> list[AuditedResponse]:
    """Load the ``wanted`` responses with their rounds into memory, ordered by request time."""
    parts = []
    for response, record in read_events(folder, wanted, search=search):
        if record["kind"] == "request":
            parts.append(response)
        elif record["kind"] == "round":
            response.rounds.append((record, response.pairing))
    return _merge_resumed(parts)


def _merge_resumed(parts: list[AuditedResponse]) -> list[AuditedResponse]:
    """Merge resumed parts. The caller supplies the session id, so tenant, prompt, options and choice must match too."""
    merged: dict[str, AuditedResponse] = {}
    for part in sorted(parts, key=lambda part: part.request["time"]):
        key = json.dumps([part.request[name] for name in ("session", "tenant", "prompt_hash", "options", "choice")])
        first = merged.setdefault(key, part)
        if first is not part:
            first.rounds += part.rounds
            first.decisions += part.decisions
            first.resumes.append(part.request)
            first.findings += part.findings
            first.warnings += part.warnings
            first.end = part.end
            first.pairing = part.pairing or first.pairing
    return list(merged.values())


def find_responses(
    folder: Path, request_id: str, tenant: str | None = None, search: Search = EVERYTHING
) -> list[AuditedResponse]:
    """Return one response per choice and per use of the id, which may be that of an HTTP response.

    Raises NotFound if there is none, or InvalidRequest if it may be in a file of a newer format.
    """
    ids = possible_request_ids(request_id)
    response_ids = request_id, response_id_of_item(request_id)
    errors: list[Exception] = []

    def on_unreadable(path: Path, error: Exception) -> None:
        errors.append(error)
        if search.on_unreadable is not None:
            search.on_unreadable(path, error)

    def is_wanted(request: Record) -> bool:
        is_other_use = has_nonce(request_id) and request.get("response_id", request_id) not in response_ids
        return request["request_id"] in ids and tenant in {None, request["tenant"]} and not is_other_use

    found = read_responses(
        folder,
        is_wanted,
        replace(search, request_ids=ids, on_unreadable=on_unreadable),
    )
    if found:
        return [response for response in found if response.request["request_id"] == request_id] or found
    for error in errors:
        if isinstance(error, InvalidRequest):
            raise error
    where = f"the readable files of {folder}" if errors else folder
    raise NotFound(f"request {request_id} is not in {where}; `paceline audit --since 1h` lists the latest")
