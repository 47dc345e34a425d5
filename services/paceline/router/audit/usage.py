"""Sums token usage from an audit log.

A prompt counts once its response has a token, so a request that failed before that is free. The parts of a resumed
response count as one, at the time of the first. A resume that continues no other part is a response of its own, and
the output that it brought counts as input.
"""

import json
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from paceline.router.audit.reading import AuditedResponse, Search, read_events
from paceline.router.audit.records import Record
from paceline.router.audit.resumes import RESUME_WINDOW_S, ResumeHistory

RESUME_MARGIN_S = 86_400  # how long before the reported period a resumed response may have begun
COUNTS = (
    "responses",
    "input_tokens",
    "cached_tokens",
    "output_tokens",
    "reasoning_tokens",
    "interrupted_responses",
    "interrupted_input_tokens",
    "interrupted_output_tokens",
)


@dataclass(frozen=True, slots=True)
class ResponseUsage:
    request: Record
    counts: Counter[str]  # by a name in COUNTS


@dataclass(slots=True)
class UsageCaveats:
    """What a scan could not count or verify. It is complete once the scan has ended."""

    findings: set[str] = field(default_factory=set)
    warnings: set[str] = field(default_factory=set)
    unfinished: list[float] = field(default_factory=list)  # arrival times of the requests that have no end record
    num_unknown_prompts: int = 0  # logged by an earlier release under the policy `hashes`


@dataclass(slots=True)
class _Part:
    response: AuditedResponse
    num_logged: int = 0
    tokens: list[int] = field(default_factory=list)  # only of resumed sessions, and if the content policy keeps them
    latest_at: float = 0.0  # the time of its last record

    @property
    def resumed_at(self) -> int | None:
        return int(self.response.request["resumed_at"]) if _is_resume(self.response.request) else None

    @property
    def completed(self) -> bool:
        return self.response.outcome in {"stop", "length"}

    @property
    def num_delivered(self) -> int:
        """Without a count in the end record, as after a crash or in older logs, the logged tokens stand in."""
        buffered = self.response.request.get("billed", {}).get("buffered")
        return int(self.response.end.get("delivered_tokens", 0 if buffered else self.num_logged))


class _Response:
    """Parts that continue each other."""

    def __init__(self, first: _Part) -> None:
        self.parts: list[_Part] = []
        self.history = ResumeHistory()
        self._tokens: list[int] = []
        self.add(first)

    def is_continued_by(self, part: _Part) -> bool:
        request = part.response.request
        return (
            part.resumed_at is not None
            and self.history.covers(part.resumed_at)
            and request["time"] <= self.parts[-1].latest_at + RESUME_WINDOW_S
            and all(ours == theirs for ours, theirs in zip(self._tokens, request.get("before", ()), strict=False))
        )

    def add(self, part: _Part) -> None:
        self.parts.append(part)
        self.history = self.history.after_stream(part.resumed_at, part.num_delivered)
        tokens = [*part.response.request.get("before", ()), *part.tokens[: part.num_delivered]]
        self._tokens[: len(tokens)] = tokens


def _is_resume(request: Record) -> bool:
    return bool(request.get("resumed") or request["resumed_at"])


def read_usage(
    folder: Path, wanted: Callable[[Record], bool], search: Search, caveats: UsageCaveats
) -> Iterator[ResponseUsage]:
    """Yield the usage of each response whose first request record is ``wanted``.

    Only running and resumed responses are held in memory, which takes a first pass to find the latter.
    """
    search = replace(search, since=max(0.0, search.since - RESUME_MARGIN_S))
    resumes = read_events(
        folder,
        _is_resume,
        rounds=False,
        search=replace(search, on_unreadable=lambda *_: None),  # the second pass reports them
    )
    resumed_sessions = {response.request["session"] for response, _ in resumes}
    resumed: dict[str, list[_Part]] = {}
    for part in _read_parts(folder, wanted, resumed_sessions, search, caveats):
        request = part.response.request
        if request["session"] in resumed_sessions:
            # The client supplies the session id, so it alone does not identify a response.
            names = ("session", "tenant", "model", "prompt_hash", "choice", "options")
            resumed.setdefault(json.dumps([request[name] for name in names], sort_keys=True), []).append(part)
        elif part.num_delivered:
            yield _usage(_Response(part), caveats)
    for parts in resumed.values():
        for response in _join(parts):
            if wanted(response.parts[0].response.request):
                yield _usage(response, caveats)


def _read_parts(
    folder: Path, wanted: Callable[[Record], bool], resumed_sessions: set[str], search: Search, caveats: UsageCaveats
) -> Iterator[_Part]:
    running: dict[int, _Part] = {}
    search = replace(search, on_finding=caveats.findings.add)
    for response, record in read_events(folder, lambda r: r["session"] in resumed_sessions or wanted(r), search=search):
        part = running.setdefault(id(response), _Part(response))
        part.latest_at = record.get("time", part.latest_at)
        caveats.warnings.update(response.warnings)
        caveats.findings.update(response.findings)
        if record["kind"] == "round":
            part.num_logged = record["index"] + len(record["sources"]) - response.request["resumed_at"]
            if record["session"] in resumed_sessions:
                part.tokens += record.get("ids", ())
        elif record["kind"] == "end":
            yield running.pop(id(response))
    requests = (part.response.request for part in running.values())
    caveats.unfinished += [request["time"] for request in requests if wanted(request)]
    yield from running.values()


def _join(parts: Sequence[_Part]) -> list[_Response]:
    """Group one session's parts into responses. The original comes first even if the routers' clocks differ."""
    responses: list[_Response] = []
    for part in sorted(parts, key=lambda part: (part.resumed_at is not None, part.response.request["time"])):
        if responses and (part.num_delivered or part.completed) and responses[-1].is_continued_by(part):
            responses[-1].add(part)
        elif part.num_delivered:
            responses.append(_Response(part))
    return responses


def _usage(response: _Response, caveats: UsageCaveats) -> ResponseUsage:
    first = response.parts[0].response
    request = first.request
    if "billed" not in request and "prompt" not in request:
        caveats.num_unknown_prompts += 1
    billed = request.get("billed") or {"prompt_tokens": len(request.get("prompt", ())), "output": True}
    num_input = first.end.get("billed_prompt_tokens", billed["prompt_tokens"]) + request["resumed_at"]
    num_output = response.history.paid_until - request["resumed_at"] if billed["output"] else 0
    counts = {"responses": 1, "input_tokens": num_input, "output_tokens": num_output}
    end = next((part.response.end for part in reversed(response.parts) if part.completed), None)
    if end is None:
        counts = {f"interrupted_{name}": count for name, count in counts.items()}
    else:
        counts["cached_tokens"] = min(num_input, end.get("cached_tokens", 0))
        counts["reasoning_tokens"] = min(num_output, end.get("reasoning_tokens", 0))
    return ResponseUsage(request, Counter(counts))
