"""Fetches spans from Jaeger, through its v3 API or else the older API of its UI.

Both are needed: older versions cannot search by attribute in v3, and versions after 2.20 have no other search.
"""

import base64
import json
import re
import time
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

import httpx

from paceline.common.runtime.http.client import create_client
from paceline.common.runtime.network_settings import BrokenSetting, settings_hint
from paceline.common.terminal.errors import Failure
from paceline.common.types.response_ids import has_nonce, possible_request_ids
from paceline.telemetry import names

TIMEOUT_S = 30.0
MAX_TRACES = 128
CLOCK_SKEW_S = 3600
MALFORMED = (ValueError, LookupError, TypeError, AttributeError)  # raised by JSON of an unexpected shape
_TRACE_ID = re.compile("[0-9a-f]{32}")


@dataclass(frozen=True, slots=True)
class Span:
    trace_id: str
    span_id: str
    parent_id: str
    name: str
    start_us: int
    tags: dict[str, Any]


def id_tags(lookup_id: str) -> list[tuple[str, str]]:
    """Return the attributes under which a span may have this ID, the likeliest first."""
    requests = [(names.REQUEST_ID, request_id) for request_id in possible_request_ids(lookup_id)]
    response = [(names.RESPONSE_ID, lookup_id)] if has_nonce(lookup_id) else []  # other responses share its request id
    return [*response, *requests, (names.SESSION_ID, lookup_id), (names.TOOL_CALL_ID, lookup_id)]


def find_spans(url: str, lookup_id: str, service: str, since: float) -> list[Span]:
    """Return the spans of the trace with this ID, or else of those with one of its ``id_tags``. Raises Failure."""
    problems = []
    apis = ("/api/v3/traces", _v3_spans, _search_v3), ("/api/traces", _legacy_spans, _search_legacy)
    for api, parse, search in apis:
        try:
            with create_client(httpx, base_url=url, timeout=TIMEOUT_S) as client:
                if _TRACE_ID.fullmatch(lookup_id) and (response := client.get(f"{api}/{lookup_id}")).is_success:
                    return list(parse(response.json()))
                searches = (search(client, *tag, service, since) for tag in id_tags(lookup_id))
                return next(filter(None, searches), [])
        except BrokenSetting as error:
            raise Failure(f"{url}: {error}") from error
        except httpx.HTTPStatusError as error:
            problems.append(f"HTTP status {error.response.status_code} from {api} ({error.response.text[:200]!r})")
        except (httpx.HTTPError, httpx.InvalidURL) as error:
            problems.append(repr(error) + settings_hint(url, error))
            break
        except MALFORMED:
            problems.append(f"an unexpected response from {api}")
    raise Failure(f"--jaeger: expected Jaeger's query API at {url}, got {' and '.join(problems)}")


def _search_v3(client: httpx.Client, key: str, value: str, service: str, since: float) -> list[Span]:
    query = {
        "query.serviceName": service,
        "query.attributes": json.dumps({key: value}),
        "query.startTimeMin": datetime.fromtimestamp(since, UTC).isoformat(),
        "query.startTimeMax": datetime.fromtimestamp(time.time() + CLOCK_SKEW_S, UTC).isoformat(),
        "query.searchDepth": str(MAX_TRACES),
    }
    response = client.get("/api/v3/traces", params=query)
    if response.status_code == httpx.codes.NOT_FOUND and "no traces found" in response.text.lower():
        return []
    spans = list(_v3_spans(response.raise_for_status().json()))
    matching = {span.trace_id for span in spans if span.tags.get(key) == value}
    if any(span.trace_id not in matching for span in spans):
        raise ValueError("this version ignores query.attributes")
    return spans


def _v3_spans(body: Any) -> Iterator[Span]:
    """Read OTLP JSON. Early versions of the API have base64 IDs and another name for scopeSpans."""
    for resource in body["result"].get("resourceSpans", ()):
        for scope in resource.get("scopeSpans") or resource.get("instrumentationLibrarySpans", ()):
            for span in scope.get("spans", ()):
                trace_id, span_id, parent_id = (
                    base64.b64decode(text).hex() if text.endswith("=") else text
                    for text in (span["traceId"], span["spanId"], span.get("parentSpanId", ""))
                )
                tags = {item["key"]: _v3_value(item.get("value", {})) for item in span.get("attributes", ())}
                start_us = int(span.get("startTimeUnixNano", 0)) // 1000
                yield Span(trace_id, span_id, parent_id, span.get("name", ""), start_us, tags)


def _v3_value(value: Any) -> Any:
    if "arrayValue" in value:
        return [_v3_value(item) for item in value["arrayValue"].get("values", ())]
    return int(value["intValue"]) if "intValue" in value else next(iter(value.values()), None)


def _search_legacy(client: httpx.Client, key: str, value: str, service: str, since: float) -> list[Span]:
    query = {"service": service, "tags": json.dumps({key: value}), "limit": str(MAX_TRACES)}
    query |= {"start": str(int(1e6 * since)), "end": str(int(1e6 * (time.time() + CLOCK_SKEW_S)))}
    return _legacy_spans(client.get("/api/traces", params=query).raise_for_status().json())


def _legacy_spans(body: Any) -> list[Span]:
    return [
        Span(
            trace["traceID"].zfill(32),
            span["spanID"],
            span["references"][0]["spanID"] if span.get("references") else "",
            span["operationName"],
            int(span.get("startTime", 0)),
            {tag["key"]: tag["value"] for tag in span["tags"]},
        )
        for trace in body["data"] or ()
        for span in trace["spans"]
    ]
