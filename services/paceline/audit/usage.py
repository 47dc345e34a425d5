"""Sums token usage from an audit log.

A prompt counts once its response has a token, so a request that failed before that is free. The parts of a resumed
response count as one, at the time of the first.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from paceline.audit.reading import AuditedResponse, Search, read_events
from paceline.audit.records import Record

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
    num_unknown_prompts: int = 0  # logged by an earlier release under the policy `hashes`


@dataclass(slots=True)
class _Part:
    response: AuditedResponse
    logged_until: int = 0  # the index after its last logged token

    @property
    def delivered_until(self) -> int:
        """Without a count in the end record, as after a crash or in older logs, the logged tokens stand in."""
        request, end = self.response.request, self.response.end
        delivered = end.get("delivered_tokens")
        return self.logged_until if delivered is None else int(request["resumed_at"] + delivered)


def read_usage(
    folder: Path, wanted: Callable[[Record], bool], search: Search, caveats: UsageCaveats
) -> Iterator[ResponseUsage]:
    """Yield the usage of each response whose first request record is ``wanted``.

    Only running and resumed responses are held in memory, which takes a first pass to find the latter.
    """
    search = replace(search, since=max(0.0, search.since - RESUME_MARGIN_S))
    resumes = read_events(
        folder,
        lambda request: bool(request.get("resumed") or request["resumed_at"]),
        rounds=False,
        search=replace(search, on_unreadable=lambda *_: None),  # the second pass reports them
    )
    resumed_sessions = {response.request["session"] for response, _ in resumes}
    resumed: dict[str, list[_Part]] = {}
    for part in _read_parts(folder, lambda r: r["session"] in resumed_sessions or wanted(r), search, caveats):
        request = part.response.request
        if request["session"] in resumed_sessions:
            # The client supplies the session id, so it alone does not identify a response.
            key = json.dumps([request[name] for name in ("session", "tenant", "model", "prompt_hash", "choice")])
            resumed.setdefault(key, []).append(part)
        else:
            yield from _usage([part], caveats)
    for parts in resumed.values():
        parts.sort(key=lambda part: part.response.request["time"])
        if wanted(parts[0].response.request):
            yield from _usage(parts, caveats)


def _read_parts(
    folder: Path, wanted: Callable[[Record], bool], search: Search, caveats: UsageCaveats
) -> Iterator[_Part]:
    running: dict[int, _Part] = {}
    for response, record in read_events(folder, wanted, search=replace(search, on_finding=caveats.findings.add)):
        part = running.setdefault(id(response), _Part(response))
        caveats.warnings.update(response.warnings)
        if record["kind"] == "round":
            part.logged_until = record["index"] + len(record["sources"])
        elif record["kind"] == "end":
            yield running.pop(id(response))
    yield from running.values()


def _usage(parts: Sequence[_Part], caveats: UsageCaveats) -> Iterator[ResponseUsage]:
    request = parts[0].response.request
    num_generated = max(part.delivered_until for part in parts)
    if not num_generated:
        return
    if "billed" not in request and "prompt" not in request:
        caveats.num_unknown_prompts += 1
    billed = request.get("billed") or {"prompt_tokens": len(request.get("prompt", ())), "output": True}
    num_input, num_output = billed["prompt_tokens"], num_generated if billed["output"] else 0
    counts = {"responses": 1, "input_tokens": num_input, "output_tokens": num_output}
    end = next((part.response.end for part in reversed(parts) if part.response.outcome in {"stop", "length"}), None)
    if end is None:
        counts = {f"interrupted_{name}": count for name, count in counts.items()}
    else:
        counts["cached_tokens"] = min(num_input, end.get("cached_tokens", 0))
        counts["reasoning_tokens"] = end.get("reasoning_tokens", 0)
    yield ResponseUsage(request, Counter(counts))
