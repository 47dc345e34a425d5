"""What the autoscaler reads from the metrics of today's services, and of those of release 0.6.0."""

import pytest
from paceline.autoscaler.kubernetes.scraping import ActivityTracker, Scraper
from paceline.autoscaler.kubernetes.settings import AutoscalerConfig
from paceline.autoscaler.planning.observation import Activity, VerifierReport
from paceline.autoscaler.planning.performance import Performance
from paceline.autoscaler.planning.settings import Profile
from paceline.discovery.kube import connected
from paceline.verifier.metrics import VerifierMetrics
from paceline.verifier.native.verifier import NativeVerifier
from paceline.verifier.sessions import VerifierLimits

from bench.lib.ports import free_port
from tests.support.kube_api import kube_api
from tests.unit.verifier.verifier_kit import ScriptedEngine, Words

OLD_VERIFIER = 'paceline_kv_tokens{state="held"} 600\npaceline_kv_tokens{state="free"} 400\n'


def report_of(*pages: str) -> VerifierReport:
    tracker = ActivityTracker()
    tracker.update({"router": {"r": ""}, "verifier": dict(enumerate(pages))}, 0)
    return tracker.report


def activity_of(*samples: str) -> Activity:
    tracker = ActivityTracker()
    tracker.update({"router": {"r": ""}}, 0)
    return tracker.update({"router": {"r": "".join(f"paceline_{sample}\n" for sample in samples)}}, 5)


def test_a_verifier_reports_its_speed_and_limits_before_its_first_step() -> None:
    engine, curve = ScriptedEngine(), ((1, 0.032), (16, 0.062), (128, 0.286))
    limits = VerifierLimits(step_tokens=64, max_sessions=8)
    verifier = NativeVerifier(engine, engine.info, limits=limits, incarnation="1", detokenizer=Words, cost_curve=curve)
    report = report_of(VerifierMetrics(verifier, None).text())
    assert [dict(report.step_ms)[rows] for rows in (1, 16, 128)] == pytest.approx([32, 62, 286])
    assert (report.step_tokens, report.max_sessions, report.kv_tokens) == (64, 8, engine.info.kv_tokens)


def test_old_verifiers_and_invalid_values_are_left_out_of_the_mean() -> None:
    costs = [f'paceline_step_cost_seconds{{rows="1"}} {value}' for value in (0.02, 0.04, "NaN", "+Inf", -1)]
    report = report_of(OLD_VERIFIER, *costs, 'paceline_step_cost_seconds{rows="x"} 1', "paceline_sessions_limit 8")
    assert report == VerifierReport(step_ms=((1, 30),), max_sessions=8, kv_tokens=1000)


@pytest.mark.parametrize(
    ("given", "kv_tokens_per_session", "expected"), [({}, 0, 256), ({}, 100, 10), ({"max_sessions": 8}, 100, 8)]
)
def test_the_lowest_limit_on_sessions_applies(given, kv_tokens_per_session: int, expected: int) -> None:
    performance = Performance(Profile(**given))
    performance.add_report(VerifierReport(max_sessions=256, kv_tokens=1000), kv_tokens_per_session)
    assert performance.profile.max_sessions == expected


def test_refused_requests_are_load_only_if_they_were_offered_to_the_verifiers() -> None:
    ended = 'requests_total{outcome="resource_exhausted"} 900', 'requests_total{outcome="stop"} 10'
    assert (activity_of(*ended).arrived, activity_of(*ended).refused) == (10, 900)
    assert activity_of(*ended, 'overload_queue_requests_total{stage="offered"} 40').arrived == 40


@pytest.mark.parametrize(
    ("held", "placed", "expected"),
    [(["overload_queue_held_requests 7"], 10, (7, 13)), ([], 10, (20, 0)), ([], 50, (0, 20))],
    ids=["today", "overloaded 0.6.0", "throttled 0.6.0"],
)
def test_requests_wait_either_for_a_verifier_or_for_a_slot(held, placed: int, expected) -> None:
    stages = [f'overload_queue_requests_total{{stage="{s}"}} {n}' for s, n in (("offered", 50), ("placed", placed))]
    activity = activity_of("requests_waiting 20", *stages, *held)
    assert (activity.waiting, activity.throttled) == expected


async def test_a_services_pods_are_scraped_as_soon_as_they_are_ready_without_waiting_for_dns(tmp_path) -> None:
    def put_slice(family, **hosts):
        endpoints = [{"addresses": [host], "conditions": {"ready": is_ready}} for host, is_ready in hosts.items()]
        api.put("endpointslices", {"metadata": {"name": family}, "addressType": family, "endpoints": endpoints})

    async def scraped_hosts():
        return list((await scraper.scrape())["router"])

    async with kube_api(tmp_path) as api, connected() as kube:
        scraper = Scraper(AutoscalerConfig(router_metrics=f"http://localhost:{free_port()}/metrics"), "", kube)
        assert await scraped_hosts() in (["127.0.0.1"], ["::1"])  # it names no Service
        put_slice("IPv4", **{"127.0.0.2": False})
        assert await scraped_hosts() == []
        put_slice("IPv4", **{"127.0.0.2": True, "127.0.0.3": False})
        put_slice("IPv6", **{"::1": True})
        assert await scraped_hosts() == ["127.0.0.2"]
