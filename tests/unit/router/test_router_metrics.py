"""The router's metrics after requests with known rounds."""

from collections.abc import Sequence
from dataclasses import replace

from paceline.common.types.errors import InvalidRequest
from paceline.common.types.facts import LateDraftScore, RequestFact, RoundFact
from paceline.common.types.messages import NO_TRACE, Finish, FinishReason, TokenSource, Verdict
from paceline.common.types.requests import Committed, Completed, Waits
from paceline.router.metrics import RouterMetrics
from paceline.telemetry.metrics import METRICS, VLLM_ALIASES, all_metrics
from paceline.telemetry.registry import MetricRegistry
from prometheus_client.parser import text_string_to_metric_families

from tests.support.promtool import run_promtool

A, C, B, T = TokenSource.ACCEPTED, TokenSource.CORRECTED, TokenSource.BONUS, TokenSource.TARGET_ONLY


def make_round(
    index: int, sources: Sequence[TokenSource], *, drafted: int = 0, verified: int = 0, since_s: float = 0.3
) -> RoundFact:
    accepted = min(verified, sources.count(A))
    verdict = Verdict(tuple(range(len(sources))), tuple(sources), verified, accepted, verifier_model_id="big")
    committed = Committed(index, verdict, 1, 1, drafted=drafted, drafter="ngram" if drafted else "")
    return RoundFact("s", NO_TRACE, 1, committed, 0.1, False, Waits(20_000, 70_000), since_s=since_s)


def parse(text: str) -> dict[tuple[str, ...], float]:
    """Return sample values by name and label values, with the labels in their declared order."""
    declared = {m.name.removesuffix("_total"): (*m.labels, "le") for group in all_metrics().values() for m in group}
    return {
        (sample.name, *(sample.labels[key] for key in sorted(sample.labels, key=declared[family.name].index))): (
            sample.value
        )
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


def recorded_metrics() -> RouterMetrics:
    """Record a completion of 8 tokens in four rounds, a cancelled request and a rejected one."""
    metrics = RouterMetrics(MetricRegistry(), "beside")
    metrics.rounds_ended([make_round(0, [T], since_s=2.0)])
    metrics.rounds_ended([make_round(1, [A, A, C], drafted=4, verified=4)])
    metrics.rounds_ended([make_round(4, [A, A, B], drafted=3, verified=2)])
    metrics.rounds_ended([make_round(7, [C], drafted=1, verified=1)])
    metrics.rounds_ended([RoundFact("s", NO_TRACE, 5, None)])
    completed = Completed(Finish(FinishReason.LENGTH), prompt_tokens=5, completion_tokens=8)
    metrics.request_ended(RequestFact("big", 0.25, 5, 3.0, completed))
    metrics.request_ended(RequestFact("big", 0.5, 7, 9.0, GeneratorExit()))
    metrics.request_ended(RequestFact(outcome=InvalidRequest("n", expected="1", got=2)))
    return metrics


def test_tokens_are_counted_by_source_and_fate() -> None:
    found = parse(recorded_metrics().pages()["/metrics"]())
    tokens = {key[2]: value for key, value in found.items() if key[0] == "paceline_committed_tokens_total"}
    assert tokens == {"accepted": 4, "corrected": 2, "bonus": 1, "target_only": 1}
    fates = {key[3]: value for key, value in found.items() if key[0] == "paceline_draft_tokens_total"}
    assert fates == {"accepted": 4, "rejected": 3, "unverified": 1}
    judged = {key[3:]: value for key, value in found.items() if key[0] == "paceline_draft_position_total" and value}
    assert judged == {("0", "accepted"): 2, ("1", "accepted"): 2, ("2", "rejected"): 1, ("0", "rejected"): 1}
    rounds, committed = "paceline_verify_rounds_total", "paceline_verify_round_tokens_total"
    assert (found[rounds, "big", "ngram"], found[committed, "big", "ngram"]) == (3, 7)
    assert found["paceline_verify_length_tokens_count", "big"] == 4
    assert found["paceline_lost_rounds_total",] == 1


def test_late_drafts_count_up_to_their_first_wrong_token() -> None:
    metrics = RouterMetrics(MetricRegistry(), "beside")
    scores = LateDraftScore("model", 3, is_refuted=False), LateDraftScore("model", 2, is_refuted=True)
    metrics.rounds_ended([replace(make_round(1, [T]), late_score=score) for score in scores])
    found = parse(metrics.pages()["/metrics"]())
    late = {key[1:]: value for key, value in found.items() if key[0] == "paceline_late_draft_verdicts_total"}
    assert late == {("big", "model", "accepted"): 5, ("big", "model", "rejected"): 1}


def test_latencies_match_what_a_client_sees() -> None:
    found = parse(recorded_metrics().pages()["/metrics"]())
    ttft, itl = "paceline_time_to_first_token_seconds", "paceline_inter_token_latency_seconds"
    assert (found[f"{ttft}_count", "big"], found[f"{ttft}_sum", "big"]) == (1, 2.0)
    assert (found[f"{itl}_count", "big"], round(found[f"{itl}_sum", "big"], 9)) == (7, 0.9)
    assert found[f"{itl}_bucket", "big", "0.1"] == 6, "three rounds of 0.3 s, two of them of three tokens"
    assert found["paceline_request_duration_seconds_sum", "big"] == 3.0, "only completed requests count"
    assert found["paceline_request_queue_seconds_sum", "big"] == 0.75
    phases = {key[1]: round(found[key], 3) for key in found if key[0] == "paceline_round_phase_seconds_sum"}
    assert phases == {"draft": 0.06, "batch": 0.04, "verify": 0.28}


def test_requests_are_counted_by_how_they_ended() -> None:
    found = parse(recorded_metrics().pages()["/metrics"]())
    ends = {key[1:]: value for key, value in found.items() if key[0] == "paceline_requests_total"}
    assert ends == {("big", "length"): 1, ("big", "cancelled"): 1, ("", "invalid_argument"): 1}


def test_every_metric_is_exposed_from_the_start() -> None:
    pages = RouterMetrics(MetricRegistry(), "beside").pages()
    native, vllm = pages["/metrics"](), pages["/metrics/vllm"]()
    expected = [metric for metric in METRICS.values() if "router" in metric.services]
    assert all(f"# TYPE {metric.name} {metric.kind.value}\n" in native for metric in expected)
    assert all(f"# TYPE {alias.name} " in vllm for alias in VLLM_ALIASES)
    assert "vllm" not in native
    assert list(RouterMetrics(MetricRegistry(), "none").pages()) == ["/metrics"]
    within = RouterMetrics(MetricRegistry(), "within").pages()
    assert list(within) == ["/metrics"]
    assert within["/metrics"]() == native + vllm


def test_vllm_names_report_the_same_values() -> None:
    found = parse(recorded_metrics().pages()["/metrics/vllm"]())
    assert found["vllm:generation_tokens_total", "big"] == 8
    drafts = [
        found[f"vllm:spec_decode_num_{what}_total", "big"] for what in ("drafts", "draft_tokens", "accepted_tokens")
    ]
    assert drafts == [3, 7, 4]
    assert found["vllm:spec_decode_num_accepted_tokens_per_pos_total", "big", "1"] == 2
    assert found["vllm:request_success_total", "big", "length"] == 1
    assert found["vllm:time_to_first_token_seconds_count", "big"] == 1


def test_promtool_accepts_the_exposition() -> None:
    run_promtool("check", "metrics", stdin=recorded_metrics().pages()["/metrics"]())
