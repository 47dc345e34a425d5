"""A fake of Jaeger's query APIs, in three generations. ``make traces`` uses a real Jaeger 1.31."""

import json
from datetime import datetime

from aiohttp import test_utils, web
from paceline.telemetry import names

VERSIONS = ("legacy only", "v3 ignores attributes", "v3 only")


def fake_jaeger(spans, version):
    def search(service, wanted, limit):
        found = [s for s in spans if s.resource[names.SERVICE_NAME] == service]
        ids = [s.span.trace_id.hex() for s in found if json.loads(wanted).items() <= s.attributes.items()]
        return list(dict.fromkeys(ids))[: int(limit)]

    def spans_of(trace_id):
        return [s for s in reversed(spans) if s.span.trace_id.hex() == trace_id]

    async def v3(request):
        query, ids = request.query, [request.match_info.get("id")]
        if ids == [None]:
            start, end = (datetime.fromisoformat(query[f"query.startTime{bound}"]) for bound in ("Min", "Max"))
            assert start < end
            wanted = query["query.attributes"] if version == "v3 only" else "{}"
            ids = search(query["query.serviceName"], wanted, query["query.searchDepth"])
        if found := [{"scopeSpans": [{"spans": [v3_span(s)]}]} for trace_id in ids for s in spans_of(trace_id)]:
            return web.json_response({"result": {"resourceSpans": found}})
        return web.json_response({"error": {"httpCode": 404, "message": "No traces found"}}, status=404)

    async def legacy(request):
        query, wanted_id = request.query, request.match_info.get("id")
        ids = [wanted_id] if wanted_id else search(query["service"], query["tags"], query["limit"])
        data = [{"traceID": i.lstrip("0"), "spans": list(map(legacy_span, spans_of(i)))} for i in ids if spans_of(i)]
        return web.json_response({"data": data or None}, status=404 if wanted_id and not data else 200)

    app = web.Application()
    for path, handle, absent in (("/api/v3/traces", v3, "legacy only"), ("/api/traces", legacy, "v3 only")):
        if version != absent:
            app.add_routes([web.get(path, handle), web.get(path + "/{id}", handle)])
    return test_utils.TestServer(app)


def v3_span(received):
    return {
        "traceId": received.span.trace_id.hex(),
        "spanId": received.span.span_id.hex(),
        "parentSpanId": received.span.parent_span_id.hex(),
        "name": received.name,
        "startTimeUnixNano": str(received.span.start_time_unix_nano),
        "attributes": [{"key": key, "value": v3_value(value)} for key, value in received.attributes.items()],
    }


def v3_value(value):
    if isinstance(value, list):
        return {"arrayValue": {"values": list(map(v3_value, value))} if value else {}}
    if type(value) is int:
        return {"intValue": str(value)}
    return {{str: "stringValue", bool: "boolValue", float: "doubleValue"}[type(value)]: value}


def legacy_span(received):
    tags = [{"key": k, "value": json.dumps(v) if isinstance(v, list) else v} for k, v in received.attributes.items()]
    parent = received.span.parent_span_id.hex()
    return {
        "spanID": received.span.span_id.hex(),
        "operationName": received.name,
        "startTime": received.span.start_time_unix_nano // 1000,
        "references": [{"refType": "CHILD_OF", "spanID": parent}] if parent else [],
        "tags": tags,
    }
