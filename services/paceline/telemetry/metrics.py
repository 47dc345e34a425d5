"""Every metric that ``GET /metrics`` tells: its name, what it means, and a query that answers something with it.

    router                 all replicas together, at its HTTP port
    verifier, draft        at their admin port
    autoscaler             at its port

The second exposition, in vLLM's names, is at the end. Labels take values that the configuration or the models give;
never what a client sent.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum


class Kind(Enum):
    """As Prometheus calls them."""

    COUNTER = "counter"
    GAUGE = "gauge"
    HISTOGRAM = "histogram"


@dataclass(frozen=True, slots=True)
class Metric:
    """One name, and all the series it has."""

    name: str
    kind: Kind
    meaning: str
    query: str  # PromQL
    labels: tuple[str, ...] = ()
    bounds: tuple[float, ...] = ()  # of a histogram's buckets, upper ones, ascending; the last bucket has none
    common: bool = False  # every process tells the same thing, so that the largest value counts and not the sum
    services: tuple[str, ...] = ("router",)

    @property
    def numbers(self) -> int:
        """How many a series has: a histogram's buckets and its sum, else one."""
        return len(self.bounds) + 2 if self.kind is Kind.HISTOGRAM else 1


SHORT_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5)
LONG_S = (0.01, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0)
LENGTHS = (0, 1, 2, 3, 4, 6, 8, 12, 16, 32)

BUILD_INFO = Metric(
    "paceline_build_info",
    Kind.GAUGE,
    "1 for the version that runs.",
    "count by (service, version) (paceline_build_info)",
    ("service", "version"),
    common=True,
    services=("router", "verifier", "draft"),
)

# Requests -------------------------------------------------------------------------------------------------------------

REQUESTS = Metric(
    "paceline_requests_total",
    Kind.COUNTER,
    "Requests that are over, by how they ended: stop, length, cancelled, or the gRPC code of an error.",
    "sum by (outcome) (rate(paceline_requests_total[5m]))",
    ("model", "outcome"),
)
RUNNING = Metric(
    "paceline_requests_running",
    Kind.GAUGE,
    "Answers under way.",
    "paceline_requests_running",
)
WAITING = Metric(
    "paceline_requests_waiting",
    Kind.GAUGE,
    "Requests that wait to be admitted.",
    "paceline_requests_waiting",
)
QUEUE_TIME = Metric(
    "paceline_request_queue_seconds",
    Kind.HISTOGRAM,
    "From a request's arrival until it was admitted.",
    "histogram_quantile(0.95, sum by (le) (rate(paceline_request_queue_seconds_bucket[5m])))",
    ("model",),
    LONG_S,
)
FIRST_TOKEN = Metric(
    "paceline_time_to_first_token_seconds",
    Kind.HISTOGRAM,
    "From a request's arrival until its first token was committed.",
    "histogram_quantile(0.95, sum by (le) (rate(paceline_time_to_first_token_seconds_bucket[5m])))",
    ("model",),
    LONG_S,
)
INTER_TOKEN = Metric(
    "paceline_inter_token_latency_seconds",
    Kind.HISTOGRAM,
    "Between an answer's tokens: those of a round share the time since the round before it.",
    "sum(rate(paceline_inter_token_latency_seconds_sum[5m]))"
    " / sum(rate(paceline_inter_token_latency_seconds_count[5m]))",
    ("model",),
    SHORT_S,
)
DURATION = Metric(
    "paceline_request_duration_seconds",
    Kind.HISTOGRAM,
    "From a request's arrival until its answer was whole.",
    "histogram_quantile(0.95, sum by (le) (rate(paceline_request_duration_seconds_bucket[5m])))",
    ("model",),
    LONG_S,
)
PROMPT_TOKENS = Metric(
    "paceline_prompt_tokens_total",
    Kind.COUNTER,
    "Prompt tokens of requests that are over.",
    "sum(rate(paceline_prompt_tokens_total[5m]))",
    ("model",),
)
COMMITTED_TOKENS = Metric(
    "paceline_committed_tokens_total",
    Kind.COUNTER,
    "Tokens of answers, by how they came to be: accepted, corrected, bonus or target_only.",
    "sum by (source) (rate(paceline_committed_tokens_total[5m]))",
    ("model", "source"),
)

# Speculation ----------------------------------------------------------------------------------------------------------

VERIFY_ROUNDS = Metric(
    "paceline_verify_rounds_total",
    Kind.COUNTER,
    "Rounds that verified drafts, by whose they were.",
    "sum by (drafter) (rate(paceline_verify_rounds_total[5m]))",
    ("model", "drafter"),
)
VERIFY_ROUND_TOKENS = Metric(
    "paceline_verify_round_tokens_total",
    Kind.COUNTER,
    "Tokens these rounds committed: the accepted length, τ, when divided by their number.",
    "sum by (drafter) (rate(paceline_verify_round_tokens_total[5m]))"
    " / sum by (drafter) (rate(paceline_verify_rounds_total[5m]))",
    ("model", "drafter"),
)
DRAFT_TOKENS = Metric(
    "paceline_draft_tokens_total",
    Kind.COUNTER,
    "Draft tokens, by what became of them: accepted, rejected, or unverified. All but the accepted were in vain.",
    'sum by (drafter) (rate(paceline_draft_tokens_total{fate="accepted"}[5m]))'
    ' / sum by (drafter) (rate(paceline_draft_tokens_total{fate=~"accepted|rejected"}[5m]))',
    ("model", "drafter", "fate"),
)
LATE_DRAFT_TOKENS = Metric(
    "paceline_late_draft_tokens_total",
    Kind.COUNTER,
    "Draft tokens that came when no round waited for them.",
    "rate(paceline_late_draft_tokens_total[5m])",
)
JUDGED_POSITIONS = Metric(
    "paceline_draft_position_total",
    Kind.COUNTER,
    "Draft tokens at a position (from 0) that the target judged, all before them having been accepted.",
    'sum by (drafter, position) (rate(paceline_draft_position_total{verdict="accepted"}[5m]))'
    " / sum by (drafter, position) (rate(paceline_draft_position_total[5m]))",
    ("model", "drafter", "position", "verdict"),
)
VERIFY_LENGTH = Metric(
    "paceline_verify_length_tokens",
    Kind.HISTOGRAM,
    "Draft tokens that a round verified; its count is all rounds.",
    "sum(rate(paceline_verify_length_tokens_sum[5m])) / sum(rate(paceline_verify_length_tokens_count[5m]))",
    ("model",),
    LENGTHS,
)
MISSED_DRAFTS = Metric(
    "paceline_missed_drafts_total",
    Kind.COUNTER,
    "Rounds that waited for drafts and went without.",
    "rate(paceline_missed_drafts_total[5m])",
)

# Rounds and workers, as the router sees them --------------------------------------------------------------------------

PHASES = Metric(
    "paceline_round_phase_seconds",
    Kind.HISTOGRAM,
    "What a round waited for: its drafts, its batch, and its verdict.",
    "sum by (phase) (rate(paceline_round_phase_seconds_sum[5m]))"
    " / sum by (phase) (rate(paceline_round_phase_seconds_count[5m]))",
    ("phase",),
    SHORT_S,
)
LOST_ROUNDS = Metric(
    "paceline_lost_rounds_total",
    Kind.COUNTER,
    "Rounds that never had a verdict: their answer was left, or their verifier lost.",
    "rate(paceline_lost_rounds_total[5m])",
)
ROUTER_TIME = Metric(
    "paceline_router_busy_seconds_total",
    Kind.COUNTER,
    "Time the router itself spent on rounds.",
    "rate(paceline_router_busy_seconds_total[5m])",
)
NETWORK_TIME = Metric(
    "paceline_network_seconds_total",
    Kind.COUNTER,
    "Time rounds spent on the way to workers and back; a part of their phases.",
    "rate(paceline_network_seconds_total[5m]) / scalar(sum(rate(paceline_verify_length_tokens_count[5m])))",
)
REOPENED = Metric(
    "paceline_session_reopens_total",
    Kind.COUNTER,
    "Sessions that had to be opened again, for a worker did not hold them as it should.",
    "sum by (side) (rate(paceline_session_reopens_total[5m]))",
    ("side",),
)
LINKS = Metric(
    "paceline_links",
    Kind.GAUGE,
    "1 for the state of the connection to each worker: up, leaving or down. With several replicas, any may say so.",
    'paceline_links{state="down"} > 0',
    ("side", "worker", "state"),
    common=True,
)
LINK_LOSSES = Metric(
    "paceline_link_losses_total",
    Kind.COUNTER,
    "Connections to workers that were lost.",
    "increase(paceline_link_losses_total[15m])",
    ("side", "worker"),
)
LINK_MESSAGES = Metric(
    "paceline_link_messages_total",
    Kind.COUNTER,
    "Round messages to and from workers.",
    "sum(rate(paceline_link_messages_total[5m])) / sum(rate(paceline_committed_tokens_total[5m]))",
    ("side", "worker", "direction"),
)
LINK_BYTES = Metric(
    "paceline_link_bytes_total",
    Kind.COUNTER,
    "Their bytes.",
    "sum by (side, direction) (rate(paceline_link_bytes_total[5m]))",
    ("side", "worker", "direction"),
)
LINK_SESSIONS = Metric(
    "paceline_link_sessions",
    Kind.GAUGE,
    "Sessions the router has on each worker.",
    "sum by (side, worker) (paceline_link_sessions)",
    ("side", "worker"),
)
BREAKERS = Metric(
    "paceline_breakers",
    Kind.GAUGE,
    "1 for the state of each draft worker's circuit breaker: closed, open or half_open.",
    'paceline_breakers{state="open"} > 0',
    ("worker", "state"),
    common=True,
)
KV_USAGE = Metric(
    "paceline_kv_usage_ratio",
    Kind.GAUGE,
    "Share of a verifier's KV positions that sessions hold.",
    "max(paceline_kv_usage_ratio)",
    ("worker",),
    common=True,
)

# Audit log, traces and guardrails -------------------------------------------------------------------------------------

AUDIT_RECORDS = Metric(
    "paceline_audit_records_total",
    Kind.COUNTER,
    "Records of the audit log: written, or dropped since too many waited.",
    "sum by (fate) (rate(paceline_audit_records_total[5m]))",
    ("fate",),
)
UNAUDITED = Metric(
    "paceline_unaudited_answers_total",
    Kind.COUNTER,
    "Answers of which tokens left before their records were written.",
    "sum(increase(paceline_unaudited_answers_total[5m]))",
)
LOST_SPANS = Metric(
    "paceline_lost_spans_total",
    Kind.COUNTER,
    "The router's spans that no collector got.",
    "sum(rate(paceline_lost_spans_total[5m]))",
)
RULINGS = Metric(
    "paceline_guardrail_decisions_total",
    Kind.COUNTER,
    "Decisions of guardrails; also files that were refused, and alerts that were lost.",
    "sum by (rule, event) (paceline_guardrail_decisions_total)",
    ("rule", "event"),
)

# Workers --------------------------------------------------------------------------------------------------------------

SESSIONS = Metric(
    "paceline_sessions",
    Kind.GAUGE,
    "Sessions a worker holds.",
    "sum by (job) (paceline_sessions)",
    services=("verifier", "draft"),
)
STEPS = Metric(
    "paceline_step_seconds",
    Kind.HISTOGRAM,
    "What the target's steps took.",
    "histogram_quantile(0.95, sum by (le) (rate(paceline_step_seconds_bucket[5m])))",
    bounds=SHORT_S,
    services=("verifier",),
)
STEP_ROWS = Metric(
    "paceline_step_rows_total",
    Kind.COUNTER,
    "Rows of steps that carried a token.",
    "sum(rate(paceline_step_rows_total[5m])) / sum(rate(paceline_step_seconds_count[5m]))",
    services=("verifier",),
)
STEP_SESSIONS = Metric(
    "paceline_step_sessions_total",
    Kind.COUNTER,
    "Sessions in steps.",
    "sum(rate(paceline_step_sessions_total[5m])) / sum(rate(paceline_step_seconds_count[5m]))",
    services=("verifier",),
)
FAILED_STEPS = Metric(
    "paceline_failed_steps_total",
    Kind.COUNTER,
    "Steps that no session survived.",
    "increase(paceline_failed_steps_total[15m])",
    services=("verifier",),
)
ROUNDS_WAITING = Metric(
    "paceline_rounds_waiting",
    Kind.GAUGE,
    "Rounds that wait for a step.",
    "sum(paceline_rounds_waiting)",
    services=("verifier",),
)
KV_TOKENS = Metric(
    "paceline_kv_tokens",
    Kind.GAUGE,
    "KV positions: held by sessions, or free; free ones may keep what others can start on.",
    'sum(paceline_kv_tokens{state="held"}) / sum(paceline_kv_tokens)',
    ("state",),
    services=("verifier",),
)
PREEMPTIONS = Metric(
    "paceline_preemptions_total",
    Kind.COUNTER,
    "Sessions that had to make room for others in the KV state.",
    "increase(paceline_preemptions_total[15m])",
    services=("verifier",),
)
RECOMPUTED_TOKENS = Metric(
    "paceline_recomputed_tokens_total",
    Kind.COUNTER,
    "Tokens that had to be computed again for it.",
    "sum(rate(paceline_recomputed_tokens_total[5m]))",
    services=("verifier",),
)
CACHE_RECORDS = Metric(
    "paceline_cache_records_total",
    Kind.COUNTER,
    "What became of records of computed prefixes, in each tier: hits, misses, evicted, written and so on.",
    "sum by (tier, event) (rate(paceline_cache_records_total[5m]))",
    ("tier", "event"),
    services=("verifier",),
)
CACHE_BYTES = Metric(
    "paceline_cache_bytes",
    Kind.GAUGE,
    "Records in this process's memory.",
    "sum(paceline_cache_bytes)",
    services=("verifier",),
)
DRAFT_RUNS = Metric(
    "paceline_draft_run_seconds",
    Kind.HISTOGRAM,
    "What runs of a drafter took, each for all sessions that asked.",
    "sum by (drafter) (rate(paceline_draft_run_seconds_sum[5m]))"
    " / sum by (drafter) (rate(paceline_draft_run_seconds_count[5m]))",
    ("drafter",),
    SHORT_S,
    services=("draft",),
)
PROPOSED_TOKENS = Metric(
    "paceline_proposed_tokens_total",
    Kind.COUNTER,
    "Draft tokens that a drafter proposed.",
    "sum by (drafter) (rate(paceline_proposed_tokens_total[5m]))",
    ("drafter",),
    services=("draft",),
)
FAILED_DRAFT_RUNS = Metric(
    "paceline_failed_draft_runs_total",
    Kind.COUNTER,
    "Runs of a drafter that failed as a whole.",
    "sum by (drafter) (increase(paceline_failed_draft_runs_total[15m]))",
    ("drafter",),
    services=("draft",),
)

# The autoscaler -------------------------------------------------------------------------------------------------------

SCALE_LEADER = Metric(
    "paceline_autoscaler_leader",
    Kind.GAUGE,
    "1 for the one that acts.",
    "sum(paceline_autoscaler_leader)",
    services=("autoscaler",),
)
SCALE_DECISIONS = Metric(
    "paceline_autoscaler_decisions_total",
    Kind.COUNTER,
    "Decisions, by the reason for changing a pool or holding it.",
    "sum by (reason) (increase(paceline_autoscaler_decisions_total[15m]))",
    ("reason",),
    services=("autoscaler",),
)
DESIRED_REPLICAS = Metric(
    "paceline_autoscaler_desired_replicas",
    Kind.GAUGE,
    "Workers that a pool should have now; the leader alone tells it.",
    "max by (deployment) (paceline_autoscaler_desired_replicas)",
    ("deployment",),
    services=("autoscaler",),
)

METRICS: Mapping[str, Metric] = {each.name: each for each in list(globals().values()) if isinstance(each, Metric)}
"""All of them, by name."""


def of(service: str) -> tuple[Metric, ...]:
    """Those that a service tells."""
    return tuple(metric for metric in METRICS.values() if service in metric.services)


# vLLM's names ---------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Alias:
    """What vLLM calls a metric of the router. Series that differ in other labels only are added up."""

    name: str
    metric: Metric
    labels: Mapping[str, str] = field(default_factory=dict)  # ours -> theirs, beside the model's name
    only: Mapping[str, tuple[str, ...]] = field(default_factory=dict)  # our label -> the values that count


VLLM = (
    Alias("vllm:num_requests_running", RUNNING),
    Alias("vllm:num_requests_waiting", WAITING),
    Alias("vllm:kv_cache_usage_perc", KV_USAGE, {"worker": "engine"}),
    Alias("vllm:prompt_tokens_total", PROMPT_TOKENS),
    Alias("vllm:generation_tokens_total", COMMITTED_TOKENS),
    Alias("vllm:request_success_total", REQUESTS, {"outcome": "finished_reason"}, {"outcome": ("stop", "length")}),
    Alias("vllm:time_to_first_token_seconds", FIRST_TOKEN),
    Alias("vllm:inter_token_latency_seconds", INTER_TOKEN),
    Alias("vllm:e2e_request_latency_seconds", DURATION),
    Alias("vllm:request_queue_time_seconds", QUEUE_TIME),
    Alias("vllm:spec_decode_num_drafts_total", VERIFY_ROUNDS),
    Alias("vllm:spec_decode_num_draft_tokens_total", DRAFT_TOKENS, only={"fate": ("accepted", "rejected")}),
    Alias("vllm:spec_decode_num_accepted_tokens_total", DRAFT_TOKENS, only={"fate": ("accepted",)}),
    Alias(
        "vllm:spec_decode_num_accepted_tokens_per_pos_total",
        JUDGED_POSITIONS,
        {"position": "position"},
        {"verdict": ("accepted",)},
    ),
)
"""The second exposition. Planners and dashboards made for vLLM look for these."""
