"""The attributes of ``paceline.generate``: the request, its totals, and its messages within the content policy."""

import json
from collections import Counter
from dataclasses import replace
from itertools import islice

from opentelemetry.util.types import AnyValue

from paceline.common.types.params import SamplingParams
from paceline.common.types.requests import Completed, MessageBody, Request, RouteChoice, SamplingRequest
from paceline.telemetry import names
from paceline.telemetry.messages import MAX_MESSAGE_CHARS, encode_messages
from paceline.telemetry.provider import safe_text
from paceline.telemetry.stretch import AuthorRun, Stretch
from paceline.telemetry.timeline import Timeline
from paceline.telemetry.traced_tokens import format_authors

INT64_LIMIT = 2**63  # OTLP integers are signed, and a larger value would fail the whole batch
MAX_AUTHORS = 128
MAX_BAGGAGE = 8


class OutputSummary:
    """What the request's span says about its stretches."""

    def __init__(self) -> None:
        self.model = ""
        self.num_tokens = 0
        self.tokens_by_model: Counter[str] = Counter()
        self.first_runs: list[AuthorRun] = []
        self.drafters: set[str] = set()
        self.is_lossy = False
        self.first_text = ""
        self.num_characters = 0

    def add(self, stretch: Stretch) -> None:
        room = MAX_AUTHORS - self.num_tokens
        for run in stretch.runs:
            if room <= 0:
                break
            self.first_runs.append(run if run.num_tokens <= room else run._replace(num_tokens=room))
            room -= run.num_tokens
        for run, count in Counter(stretch.runs).items():
            self.tokens_by_model[run.model] += count * run.num_tokens
        self.num_tokens += len(stretch.tokens)
        self.model = stretch.target
        self.drafters |= stretch.drafters
        self.is_lossy |= stretch.is_lossy
        text = "".join(stretch.texts)
        self.first_text = (self.first_text + text)[:MAX_MESSAGE_CHARS]
        self.num_characters += len(text)


def content_attributes(
    request: Request, output: OutputSummary, outcome: Completed | BaseException
) -> dict[str, AnyValue]:
    """Describe the messages and their authors, within the content policy and size limits, and count what is omitted."""
    include_text = request.content == "text"
    by_model = (f"{safe_text(model)}×{count}" for model, count in output.tokens_by_model.most_common())
    attributes: dict[str, AnyValue] = {
        names.RESPONSE_MODEL: safe_text(output.model),
        names.DRAFTERS: safe_text(",".join(sorted(output.drafters))),
        names.AUTHORS: format_authors(output.first_runs),
        names.TOKENS_BY_MODEL: " ".join(by_model),
        **{names.BAGGAGE + name: safe_text(value) for name, value in islice(request.baggage.items(), MAX_BAGGAGE)},
    }
    truncated = Counter(authors=output.num_tokens - MAX_AUTHORS, baggage=len(request.baggage) - MAX_BAGGAGE)
    output_text = ""
    if include_text:
        output_text = output.first_text
        truncated["characters"] = output.num_characters - len(output_text)
    if include_text and (request.messages or request.text):
        chat = request.messages or [("user", request.text or "")]
        attributes[names.INPUT_MESSAGES] = encode_messages(chat, truncated)
    calls = outcome.calls if isinstance(outcome, Completed) else ()
    if calls or output_text:
        calls = tuple(call if include_text else replace(call, arguments="") for call in calls)
        finish_reason = outcome.finish.reason.name.lower() if isinstance(outcome, Completed) else "error"
        message = MessageBody("" if calls else output_text, calls)
        attributes[names.OUTPUT_MESSAGES] = encode_messages(
            [("assistant", message)], truncated, finish_reason="tool_call" if calls else finish_reason
        )
    attributes |= {names.CUT + item: count for item, count in (+truncated).items()}
    return {name: value for name, value in attributes.items() if value}


def time_attributes(timeline: Timeline, start_ns: int) -> dict[str, AnyValue]:
    attributes: dict[str, AnyValue] = {}
    for phase, total_ns in timeline.totals_ns.items():
        if seconds := round(total_ns / 1e9, 3):
            attributes[names.SECONDS + phase.rpartition(".")[2]] = seconds
    if timeline.first_token_ns:
        attributes[names.TIME_TO_FIRST_CHUNK] = round((timeline.first_token_ns - start_ns) / 1e9, 6)
    if timeline.num_failovers:
        attributes[names.FAILOVERS] = timeline.num_failovers
    return attributes


def request_attributes(request: Request) -> dict[str, AnyValue]:
    return {
        names.OPERATION_NAME: "text_completion" if request.messages is None else "chat",
        names.PROVIDER_NAME: "paceline",
        names.REQUEST_MODEL: safe_text(request.route.alias if request.route else request.model),
        **_id_attributes(request),
        names.TENANT: safe_text(request.tenant),
        **_route_attributes(request.route),
        **_tool_attributes(request),
        **_requested_sampling(request.sampling),
    }


def _id_attributes(request: Request) -> dict[str, AnyValue]:
    attributes: dict[str, AnyValue] = {
        names.REQUEST_ID: safe_text(request.request_id),
        names.RESPONSE_ID: safe_text(request.response_id_prefix + request.request_id),
        names.CHOICE: request.choice,
        names.PROMPT_INDEX: request.prompt_index,
    }
    return {name: value for name, value in attributes.items() if value}


def _route_attributes(route: RouteChoice | None) -> dict[str, AnyValue]:
    if route is None:
        return {}
    attributes = {
        names.ROUTE: route.alias,
        names.ROUTE_VERSION: route.version,
        names.ROUTE_RULE: route.rule,
        names.ROUTE_FALLBACK: route.failed[0].reason if route.failed else "",
        names.ROUTE_FAILED_MODELS: safe_text(",".join(failure.model for failure in route.failed)),
    }
    return {name: value for name, value in attributes.items() if value}


def effective_sampling(sampling: SamplingParams) -> dict[str, AnyValue]:
    options: dict[str, AnyValue] = {
        names.REQUEST_TEMPERATURE: sampling.temperature,
        names.REQUEST_TOP_P: sampling.top_p,
        names.REQUEST_TOP_K: float(sampling.top_k),  # the conventions' type
    }
    return options | ({names.REQUEST_SEED: sampling.seed} if sampling.seed < INT64_LIMIT else {})


def _tool_attributes(request: Request) -> dict[str, AnyValue]:
    functions = json.loads(request.tools.functions) if request.tools is not None else ()
    offered = [{"type": "function", "name": tool["function"]["name"]} for tool in functions]
    return {names.TOOL_DEFINITIONS: json.dumps(offered)} if offered else {}


def _requested_sampling(sampling: SamplingRequest) -> dict[str, AnyValue]:
    """Describe the options that the client set, which have not been validated yet."""
    options = {
        names.REQUEST_TEMPERATURE: sampling.temperature,
        names.REQUEST_TOP_P: sampling.top_p,
        names.REQUEST_TOP_K: sampling.top_k,
        names.REQUEST_MAX_TOKENS: sampling.max_tokens,
        names.REQUEST_SEED: sampling.seed,
    }
    given = {name: value for name, value in options.items() if value is not None and abs(value) < INT64_LIMIT}
    return {name: float(value) if name == names.REQUEST_TOP_K else value for name, value in given.items()}


def completion_attributes(outcome: Completed) -> dict[str, AnyValue]:
    stats = outcome.stats
    attributes: dict[str, AnyValue] = {
        names.USAGE_INPUT_TOKENS: outcome.prompt_tokens,
        names.USAGE_CACHED_TOKENS: stats.cached,
        names.USAGE_OUTPUT_TOKENS: outcome.completion_tokens,
        names.RESPONSE_FINISH_REASONS: (outcome.finish.reason.name.lower(),),
        names.ROUNDS: stats.rounds,
        names.MISSED_DRAFTS: stats.missed_drafts,
        names.DRAFTED: stats.drafted,
        names.VERIFIED: stats.verified,
        names.ACCEPTED: stats.accepted,
        names.LOSSY: stats.lossy,
    }
    if outcome.reasoning_tokens:
        attributes[names.USAGE_REASONING_TOKENS] = outcome.reasoning_tokens
    if stats.tau is not None:
        attributes[names.TAU] = stats.tau
    return attributes
