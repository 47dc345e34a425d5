"""``paceline trace``."""

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, astuple, dataclass, fields, replace
from typing import Any

import click

from paceline.cli.common.ingress_tls import IngressTls, tls_options
from paceline.cli.common.neighbours import describe_traces, export_status, read_neighbours
from paceline.cli.common.options import api_key_option
from paceline.cli.common.router_http import DEFAULT_HTTP_URL, RouterHttp
from paceline.cli.provenance import render
from paceline.cli.provenance.jaeger import MALFORMED, Span, find_spans, id_tags
from paceline.common.terminal.errors import Failure, handle_cli_errors
from paceline.common.terminal.table import printable, table
from paceline.common.types.errors import reason_of
from paceline.router.audit.filters import parse_since
from paceline.telemetry import names
from paceline.telemetry.traced_tokens import TracedToken, read_tokens

_SUMMARY = {  # the attributes that are printed before the tokens, by their labels
    "request": names.REQUEST_ID,
    "choice": names.CHOICE,
    "model": names.RESPONSE_MODEL,
    "finish": names.RESPONSE_FINISH_REASONS,
    "error": names.ERROR_TYPE,
    "failovers": names.FAILOVERS,
    "input tokens": names.USAGE_INPUT_TOKENS,
    "output tokens": names.TOKENS_BY_MODEL,
}


@dataclass(frozen=True, slots=True)
class TracedResponse:
    """There is one for each choice, tried model and resume."""

    trace_id: str
    tags: dict[str, Any]  # empty if its router has not ended it, or died first
    tokens: list[TracedToken]


@click.command("trace")
@click.argument("lookup_id", metavar="ID")
@click.option("--jaeger", default="http://127.0.0.1:16686", show_default=True, metavar="URL", help="Jaeger UI URL.")
@click.option(
    "--since", default="7d", show_default=True, metavar="TIME", help="How far back to search for the request."
)
@click.option(
    "--service",
    default="paceline-router",
    show_default=True,
    metavar="NAME",
    help="Service to search for the request: the routers' OTEL_SERVICE_NAME, if they have one.",
)
@click.option(
    "--http",
    default=DEFAULT_HTTP_URL,
    show_default=True,
    metavar="URL",
    help="HTTP URL of a router, which says why a trace is missing, and decodes token ids that have no text.",
)
@click.option("--details", is_flag=True, help="Print all attributes of the request instead of a summary.")
@api_key_option
@render.json_option
@tls_options
@handle_cli_errors
def command(
    *,
    lookup_id: str,
    jaeger: str,
    since: str,
    service: str,
    http: str,
    api_key: str | None,
    tls: IngressTls,
    details: bool,
    as_json: bool,
) -> None:
    """Show which model produced each token of a request, from its Jaeger trace.

    ID is that of a response, request, session, output item, tool call or trace.
    """
    spans = find_spans(jaeger, lookup_id, service, parse_since(since))
    try:
        responses = _responses(spans, lookup_id)
    except MALFORMED as error:
        raise Failure(
            f"{lookup_id}: its spans in Jaeger have incomplete token attributes ({reason_of(error)})"
        ) from error
    router = RouterHttp(http, api_key, tls=tls.context)
    if not responses:
        raise Failure(f"{lookup_id} is not in Jaeger: {printable(_why_missing(router))}")
    try:
        for index, response in enumerate(responses):
            responses[index] = replace(response, tokens=_with_texts(response.tokens, router))
    except Failure as error:
        render.warn(f"the tokens could not be decoded ({error}); give --http the URL of a router of their model")
    for response in responses:
        click.echo(json.dumps(asdict(response)) if as_json else _format(response, details=details))
    if missing := _count_missing(responses):
        click.echo(f"{missing} of its tokens are not in this trace; `paceline audit` has all", err=True)


def _why_missing(router: RouterHttp) -> str:
    causes = "still running, not sampled, too old, or under another --service"
    audit = "`paceline audit` has every request"
    if (neighbours := read_neighbours(router)) is None:
        return f"not exported, {causes}; to check the export, give a router's --http and an admin key; {audit}"
    traces = f"the traces of {router.url} are {describe_traces(neighbours)}"
    status = export_status(neighbours)
    if status.problem or not status.destination:
        return traces
    return f"{'lost, ' if neighbours['lost_spans'] else ''}{causes}; {traces}; {audit}"


def _responses(spans: Sequence[Span], lookup_id: str) -> list[TracedResponse]:
    """A caller's trace may hold other requests too."""
    wanted = id_tags(lookup_id)
    roots = {span.span_id: span for span in spans if span.name == names.GENERATE}
    tokens: dict[str, dict[int, TracedToken]] = {}  # by root and position, in the order in which the roots began
    selected: dict[str, str] = {}  # trace id by root
    for span in sorted(spans, key=lambda span: span.start_us):
        if span.name not in {names.GENERATE, names.DECODE, names.ROUND, names.TOOL_CALL}:
            continue
        root_id = span.span_id if span.name == names.GENERATE else span.parent_id
        by_position = tokens.setdefault(root_id, {})
        for token in read_tokens(span.tags):
            if span.name == names.DECODE or token.index not in by_position:  # only a stretch has text
                by_position[token.index] = token
        if span.trace_id == lookup_id or any(span.tags.get(key) == value for key, value in wanted):
            selected[root_id] = span.trace_id
            selected[span.parent_id] = span.trace_id  # the parent of a resume is the stream that broke
    return [
        TracedResponse(
            selected[root_id],
            roots[root_id].tags if root_id in roots else {},
            [by_position[position] for position in sorted(by_position)],
        )
        for root_id, by_position in tokens.items()
        if root_id in selected
    ]


def _with_texts(tokens: list[TracedToken], router: RouterHttp) -> list[TracedToken]:
    if all(token.id is None or token.text is not None for token in tokens):
        return tokens
    body = {"model": tokens[0].verifier, "tokens": [token.id for token in tokens], "return_token_strs": True}
    try:
        texts = router.post_json("/detokenize", body)["token_strs"]
        return [replace(token, text=text) for token, text in zip(tokens, texts, strict=True)]
    except MALFORMED as error:
        raise Failure(f"{router.url}: the server is not a Paceline router") from error


def _count_missing(responses: Sequence[TracedResponse]) -> int:
    """The usage of a completed resume includes the tokens of the streams before it."""
    lengths: dict[str, int] = {}
    positions: set[tuple[str, int]] = set()
    session = ""
    for response in reversed(responses):
        session = response.tags.get(names.SESSION_ID, session)
        lengths[session] = max(lengths.get(session, 0), int(response.tags.get(names.USAGE_OUTPUT_TOKENS, 0)))
        positions.update((session, token.index) for token in response.tokens)
    return max(0, sum(lengths.values()) - len(positions))


def _summary(tags: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    for label, key in _SUMMARY.items():
        if key in tags:
            yield label, tags[key]
    phases = {key.removeprefix(names.SECONDS): value for key, value in tags.items() if key.startswith(names.SECONDS)}
    if phases:
        yield "seconds", ", ".join(f"{phase} {seconds}" for phase, seconds in phases.items())


def _format(response: TracedResponse, *, details: bool) -> str:
    tags = [("trace", response.trace_id), *(sorted(response.tags.items()) if details else _summary(response.tags))]
    header = [field.name for field in fields(TracedToken)]
    rows = [astuple(replace(token, text="" if token.text is None else repr(token.text))) for token in response.tokens]
    return f"{table(tags)}\n\n{table([header, *rows])}\n"
