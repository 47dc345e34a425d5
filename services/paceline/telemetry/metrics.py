"""Definitions of all metrics. ``all_metrics()`` lists them without starting a service.

``GET /metrics`` is served on the router's HTTP port (totals of all replicas), on each worker's admin port, and on the
autoscaler's port. Label values come from the configuration or the models, never from a client.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import Enum
from functools import partial

from paceline.telemetry import names


class Kind(Enum):
    COUNTER = "counter"
    GAUGE = "gauge"
    HISTOGRAM = "histogram"


@dataclass(frozen=True, slots=True, eq=False)  # hashed by identity, which keeps cached series lookups cheap
class Metric:
    kind: Kind
    name: str
    help: str
    labels: tuple[str, ...] = ()
    buckets: tuple[float, ...] = ()  # ascending upper bounds, without +Inf
    merge_by_max: bool = False  # all replicas observe the same quantity, so a sum would count it several times
    services: tuple[str, ...] = ("router",)

    @property
    def num_values(self) -> int:
        """Stored values per series. A histogram has one per bucket, including +Inf, and its sum."""
        return len(self.buckets) + 2 if self.kind is Kind.HISTOGRAM else 1


_counter = partial(Metric, Kind.COUNTER)
_gauge = partial(Metric, Kind.GAUGE)
_histogram = partial(Metric, Kind.HISTOGRAM)

SHORT_BUCKETS_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5)
LONG_BUCKETS_S = (0.01, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0)
LENGTH_BUCKETS = (0, 1, 2, 3, 4, 6, 8, 12, 16, 32, 64)

BUILD_INFO = _gauge(
    "paceline_build_info",
    "Always 1; the labels give the service and its version.",
    ("service", "version"),
    merge_by_max=True,
    services=("router", "verifier", "draft"),
)
REDIS_UNAVAILABLE = _gauge(
    "paceline_redis_unavailable",
    "1 while Redis is down or refuses commands, otherwise 0, for each use of it, such as registry, cache or budgets.",
    ("use",),
    merge_by_max=True,
    services=("router", "verifier", "draft"),
)

# Requests -------------------------------------------------------------------------------------------------------------

REQUESTS = _counter(
    "paceline_requests_total",
    "Finished requests by outcome: stop, length, cancelled, or the gRPC status code of an error.",
    ("model", "outcome"),
)
FALLBACKS = _counter(
    "paceline_route_fallbacks_total",
    "Requests that a route's fallback answered, by the reason why the selected model did not.",
    ("route", "reason"),
)
REQUEST_WARNINGS = _counter(
    "paceline_request_warnings_total",
    "HTTP requests that were served with a warning, such as for an unknown field or a tool that was left out.",
    ("api", "code"),
)
RUNNING = _gauge("paceline_requests_running", "Requests that are running.")
WAITING = _gauge("paceline_requests_waiting", "Requests waiting for admission, or held for a verifier.")
HELD = _gauge(
    "paceline_overload_queue_held_requests",
    "With a latency target: the waiting requests that are held until a verifier has room.",
    ("model",),
)
OVERLOAD_REQUESTS = _counter(
    "paceline_overload_queue_requests_total",
    "With a latency target: requests that were offered to the verifiers, and those that were placed on one.",
    ("model", "stage"),
)
OVERLOAD_TOKENS = _counter(
    "paceline_overload_queue_prefill_tokens_total",
    "With a latency target: expected uncached prompt tokens of the offered requests, and of the placed ones.",
    ("model", "stage"),
)
QUEUE_TIME = _histogram(
    "paceline_request_queue_seconds",
    "Time that a request waited for a budget, a concurrency slot and its first step, or until it was refused.",
    ("model",),
    LONG_BUCKETS_S,
)
FIRST_TOKEN = _histogram(
    "paceline_time_to_first_token_seconds",
    "Time from a request's arrival to its first committed token (TTFT).",
    ("model",),
    LONG_BUCKETS_S,
)
INTER_TOKEN = _histogram(
    "paceline_inter_token_latency_seconds",
    "Inter-token latency (ITL). The time since the previous round is divided equally among a round's tokens.",
    ("model",),
    SHORT_BUCKETS_S,
)
DURATION = _histogram(
    "paceline_request_duration_seconds",
    "End-to-end latency of requests that completed successfully.",
    ("model",),
    LONG_BUCKETS_S,
)
PROMPT_TOKENS = _counter(
    "paceline_prompt_tokens_total",
    "Prompt tokens of finished requests.",
    ("model",),
)
COMMITTED_TOKENS = _counter(
    "paceline_committed_tokens_total",
    "Output tokens by source: accepted, corrected, bonus or target_only.",
    ("model", "source"),
)

# Speculation ----------------------------------------------------------------------------------------------------------

VERIFY_ROUNDS = _counter(
    "paceline_verify_rounds_total",
    "Rounds that verified at least one draft token.",
    ("model", "drafter"),
)
VERIFY_ROUND_TOKENS = _counter(
    "paceline_verify_round_tokens_total",
    "Tokens committed by rounds that verified draft tokens. Per such round, this is the mean accepted length.",
    ("model", "drafter"),
)
DRAFT_TOKENS = _counter(
    "paceline_draft_tokens_total",
    "Draft tokens by fate: accepted, rejected, or unverified because the verifier trimmed them.",
    ("model", "drafter", "fate"),
)
LATE_DRAFT_TOKENS = _counter(
    "paceline_late_draft_tokens_total",
    "Tokens of proposals that arrived while no round was waiting for them.",
)
LATE_DRAFT_VERDICTS = _counter(
    "paceline_late_draft_verdicts_total",
    "A sample of the tokens that were drafted ahead, by whether they matched the output, up to the first mismatch. "
    "Most poor drafts are never verified, so they show only here.",
    ("model", "drafter", "verdict"),
)
DRAFT_POSITIONS = _counter(
    "paceline_draft_position_total",
    "Verdicts on draft tokens by zero-based position, counted only if all earlier positions were accepted.",
    ("model", "drafter", "position", "verdict"),
)
VERIFY_LENGTH = _histogram(
    "paceline_verify_length_tokens",
    "Draft tokens verified per round. The count includes rounds without draft tokens.",
    ("model",),
    LENGTH_BUCKETS,
)
MISSED_DRAFTS = _counter(
    "paceline_missed_drafts_total",
    "Rounds that requested a draft and continued without one.",
)
AHEAD_ROUNDS = _counter(
    "paceline_draft_ahead_rounds_total",
    "Rounds that were drafted ahead, by result: hit if their tree had drafts, miss, or absent without a recent tree.",
    ("result",),
)
HIDDEN_DRAFT_TIME = _counter(
    "paceline_hidden_draft_seconds_total",
    "Draft time that rounds did not wait for because of hits, as estimated by the draft worker.",
)
CALIBRATION_ERROR = _gauge(
    "paceline_draft_calibration_error",
    "Expected calibration error of the survival probabilities of recently verified draft tokens, in `auto` mode.",
    ("drafter",),
    merge_by_max=True,
)

# Rounds and workers, measured by the router ---------------------------------------------------------------------------

PHASES = _histogram(
    "paceline_round_phase_seconds",
    "Time that a round spent in each phase: waiting for its draft, for its batch, and for verification.",
    ("phase",),
    SHORT_BUCKETS_S,
)
LOST_ROUNDS = _counter(
    "paceline_lost_rounds_total",
    "Rounds that ended without a verdict because the request was abandoned or the verifier was lost.",
)
ROUTER_TIME = _counter(
    "paceline_router_busy_seconds_total",
    "Time that the router spent processing rounds.",
)
NETWORK_TIME = _counter(
    "paceline_network_seconds_total",
    "Time that rounds spent in transit to and from workers. It is included in the round phases.",
)
REOPENED = _counter(
    "paceline_session_reopens_total",
    "Sessions reopened because a worker had lost them or was out of sync.",
    ("side",),
)
LINKS = _gauge(
    "paceline_links",
    "1 for the state of each worker connection: up, leaving (draining) or down. Replicas may report different states.",
    ("side", "worker", "state"),
    merge_by_max=True,
)
LINK_LOSSES = _counter(
    "paceline_link_losses_total",
    "Lost worker connections.",
    ("side", "worker"),
)
LINK_MESSAGES = _counter(
    "paceline_link_messages_total",
    "Round messages sent to and received from workers.",
    ("side", "worker", "direction"),
)
LINK_BYTES = _counter(
    "paceline_link_bytes_total",
    "Bytes of round messages sent to and received from workers.",
    ("side", "worker", "direction"),
)
LINK_SESSIONS = _gauge(
    "paceline_link_sessions",
    "Sessions that the router has open on each worker.",
    ("side", "worker"),
)
BREAKERS = _gauge(
    "paceline_breakers",
    "1 for the state of each draft worker's circuit breaker: closed, open or half_open.",
    ("worker", "state"),
    merge_by_max=True,
)
KV_USAGE = _gauge(
    "paceline_kv_usage_ratio",
    "Fraction of each verifier's KV cache that is held by sessions.",
    ("worker",),
    merge_by_max=True,
)

# Audit log, traces and guardrails -------------------------------------------------------------------------------------

AUDIT_RECORDS = _counter(
    "paceline_audit_records_total",
    "Audit log records by fate: written, or dropped because the write queue was full.",
    ("fate",),
)
UNAUDITED = _counter(
    "paceline_unaudited_answers_total",
    "Responses that sent tokens to the client before their audit records were written.",
)
LOST_SPANS = _counter(
    "paceline_lost_spans_total",
    "Router spans that did not reach the collector.",
)
GUARDRAIL_DECISIONS = _counter(
    "paceline_guardrail_decisions_total",
    "Guardrail decisions by rule and event, including refused rule files and undelivered alerts.",
    ("rule", "event"),
)
GUARDRAIL_RULES_VALID = _gauge(
    "paceline_guardrails_rules_valid",
    "0 while the guardrails file is refused and the last valid rules stay in force, otherwise 1.",
    merge_by_max=True,
)

# Workers --------------------------------------------------------------------------------------------------------------

SESSIONS = _gauge(
    "paceline_sessions",
    "Sessions open on the worker.",
    services=("verifier", "draft"),
)
STEPS = _histogram(
    "paceline_step_seconds",
    "Duration of the target model's steps.",
    buckets=SHORT_BUCKETS_S,
    services=("verifier",),
)
STEP_COST = _gauge(
    "paceline_step_cost_seconds",
    "Expected duration of a step with this many tokens, as measured at start-up and corrected while serving.",
    ("rows",),
    services=("verifier",),
)
STEP_ROWS_LIMIT = _gauge(
    "paceline_step_rows_limit",
    "Most tokens in a step, or 0 if the engine schedules its own steps, as vLLM does.",
    services=("verifier",),
)
SESSIONS_LIMIT = _gauge(
    "paceline_sessions_limit",
    "Most sessions that the verifier opens.",
    services=("verifier",),
)
STEP_ROWS = _counter(
    "paceline_step_rows_total",
    "Tokens computed in steps, excluding padding.",
    services=("verifier",),
)
STEP_SESSIONS = _counter(
    "paceline_step_sessions_total",
    "Sessions per step, summed over all steps.",
    services=("verifier",),
)
FAILED_STEPS = _counter(
    "paceline_failed_steps_total",
    "Steps that failed for every session in them.",
    services=("verifier",),
)
ROUNDS_WAITING = _gauge(
    "paceline_rounds_waiting",
    "Rounds waiting to be scheduled in a step.",
    services=("verifier",),
)
KV_TOKENS = _gauge(
    "paceline_kv_tokens",
    "KV cache capacity in tokens: held by sessions, or free. Free pages may still contain cached prefixes.",
    ("state",),
    services=("verifier",),
)
PREEMPTIONS = _counter(
    "paceline_preemptions_total",
    "Sessions preempted to free KV cache space.",
    services=("verifier",),
)
RECOMPUTED_TOKENS = _counter(
    "paceline_recomputed_tokens_total",
    "Tokens recomputed after preemption.",
    services=("verifier",),
)
CACHE_RECORDS = _counter(
    "paceline_cache_records_total",
    "Prefix cache records by cache tier and event, such as hits, misses, evicted and written.",
    ("tier", "event"),
    services=("verifier",),
)
PROMPT_SOURCES = _counter(
    "paceline_cache_prompt_tokens_total",
    "Prompt tokens by source: the engine's KV cache, memory, redis, folder, or computed. Needs cache tiers.",
    ("source",),
    services=("verifier",),
)
CACHE_BYTES = _gauge(
    "paceline_cache_bytes",
    "Size of the prefix cache's in-memory tier.",
    services=("verifier",),
)
DRAFT_RUNS = _histogram(
    "paceline_draft_run_seconds",
    "Duration of drafter runs. One run serves a batch of sessions. Of drafting ahead, only the time for one row "
    "per committed token counts.",
    ("drafter",),
    SHORT_BUCKETS_S,
    services=("draft",),
)
PROPOSED_TOKENS = _counter(
    "paceline_proposed_tokens_total",
    "Draft tokens proposed.",
    ("drafter",),
    services=("draft",),
)
DRAFT_KV_TOKENS = _gauge(
    "paceline_draft_kv_tokens",
    "KV cache positions of the draft model that are held by sessions and by their branches drafted ahead.",
    services=("draft",),
)
AHEAD_TIME = _counter(
    "paceline_draft_ahead_seconds_total",
    "Time spent drafting ahead beyond one row per committed token. It is not demand, and the autoscaler ignores it.",
    ("drafter",),
    services=("draft",),
)
AHEAD_CANDIDATES = _counter(
    "paceline_draft_ahead_candidates_total",
    "Branches that were begun while drafting ahead.",
    ("drafter",),
    services=("draft",),
)
FAILED_DRAFT_RUNS = _counter(
    "paceline_failed_draft_runs_total",
    "Drafter runs that failed for every session in them.",
    ("drafter",),
    services=("draft",),
)

# Autoscaler -----------------------------------------------------------------------------------------------------------

SCALE_LEADER = _gauge(
    "paceline_autoscaler_leader",
    "1 if this replica is the leader, otherwise 0.",
    services=("autoscaler",),
)
SCALE_DECISIONS = _counter(
    "paceline_autoscaler_decisions_total",
    "Scaling decisions by the reason for resizing or holding a pool.",
    ("reason",),
    services=("autoscaler",),
)
DESIRED_REPLICAS = _gauge(
    "paceline_autoscaler_desired_replicas",
    "Desired number of workers in each pool. Only the leader reports it.",
    ("deployment",),
    services=("autoscaler",),
)
NEEDED_REPLICAS = _gauge(
    "paceline_autoscaler_needed_replicas",
    "Workers of each pool that the current load needs, even beyond the pool's maximum or the GPU budget. Only the "
    "leader reports it, while it has valid metrics.",
    ("deployment",),
    services=("autoscaler",),
)
READY_REPLICAS = _gauge(
    "paceline_autoscaler_ready_replicas",
    "Workers of each pool that are ready to serve. Only the leader reports it.",
    ("deployment",),
    services=("autoscaler",),
)

METRICS: Mapping[str, Metric] = {item.name: item for item in list(globals().values()) if isinstance(item, Metric)}
"""Every Prometheus metric above, by name."""

# Live capture reports these over OTLP, not on /metrics.
CAPTURE_METRICS = {
    metric.name: replace(metric, services=("verifier",))
    for metric in (
        _counter(names.CAPTURE_SAMPLES, "Samples written to a target cache."),
        _counter(names.CAPTURE_TOKENS, "Tokens in the written samples, including prompts."),
        _counter(names.CAPTURE_BYTES, "Size of the written samples."),
        _counter(names.CAPTURE_DROPPED, "Sessions selected for capture but not stored.", labels=(names.DROP_REASON,)),
        _gauge(names.CAPTURE_MEMORY, "Size of unwritten hidden states.", labels=(names.CAPTURE_STAGE,)),
    )
}


@dataclass(frozen=True, slots=True)
class VllmAlias:
    """vLLM's name for a router metric. Series that differ only in labels not listed here are summed."""

    name: str
    source: Metric
    labels: Mapping[str, str] = field(default_factory=dict)  # source label -> vLLM's label, in addition to model_name
    only: Mapping[str, tuple[str, ...]] = field(default_factory=dict)  # source label -> the values to include

    def as_metric(self) -> Metric:
        filters = "".join(f" Includes only {label} {' or '.join(values)}." for label, values in self.only.items())
        labels = ("model_name", *self.labels.values())
        text = f"vLLM-compatible view of {self.source.name}.{filters}"
        return replace(self.source, name=self.name, help=text, labels=labels)


# Planners and dashboards built for vLLM look for these names.
VLLM_ALIASES = (
    VllmAlias("vllm:num_requests_running", RUNNING),
    VllmAlias("vllm:num_requests_waiting", WAITING),
    VllmAlias("vllm:kv_cache_usage_perc", KV_USAGE, {"worker": "engine"}),
    VllmAlias("vllm:prompt_tokens_total", PROMPT_TOKENS),
    VllmAlias("vllm:generation_tokens_total", COMMITTED_TOKENS),
    VllmAlias("vllm:request_success_total", REQUESTS, {"outcome": "finished_reason"}, {"outcome": ("stop", "length")}),
    VllmAlias("vllm:time_to_first_token_seconds", FIRST_TOKEN),
    VllmAlias("vllm:inter_token_latency_seconds", INTER_TOKEN),
    VllmAlias("vllm:e2e_request_latency_seconds", DURATION),
    VllmAlias("vllm:request_queue_time_seconds", QUEUE_TIME),
    VllmAlias("vllm:spec_decode_num_drafts_total", VERIFY_ROUNDS),
    VllmAlias("vllm:spec_decode_num_draft_tokens_total", DRAFT_TOKENS, only={"fate": ("accepted", "rejected")}),
    VllmAlias("vllm:spec_decode_num_accepted_tokens_total", DRAFT_TOKENS, only={"fate": ("accepted",)}),
    VllmAlias(
        "vllm:spec_decode_num_accepted_tokens_per_pos_total",
        DRAFT_POSITIONS,
        {"position": "position"},
        {"verdict": ("accepted",)},
    ),
)


def all_metrics() -> dict[str, list[Metric]]:
    """List every metric of every service, grouped by how it is exported."""
    return {
        "prometheus": list(METRICS.values()),
        "vllm": [alias.as_metric() for alias in VLLM_ALIASES],
        "otlp": list(CAPTURE_METRICS.values()),
    }
