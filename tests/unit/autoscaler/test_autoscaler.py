"""The autoscaler against a fake API server and clock: its changes, its holds, and their reasons."""

import logging
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from itertools import groupby, pairwise
from pathlib import Path
from typing import Any

import pytest
import yaml
from click.testing import CliRunner
from opentelemetry.trace import NoOpTracer
from paceline.autoscaler.kubernetes import scraping
from paceline.autoscaler.kubernetes.deployments import Deployments
from paceline.autoscaler.kubernetes.leader import LEASE_DURATION_S, STATE_ANNOTATION, LeaderElector
from paceline.autoscaler.kubernetes.scraping import ActivityTracker, Scraper, Scrapes
from paceline.autoscaler.kubernetes.service import OTHER_OWNER_HOLD_S, Autoscaler
from paceline.autoscaler.kubernetes.settings import AutoscalerConfig, ScaledPool
from paceline.autoscaler.planning.decision import Decision
from paceline.cli.main import paceline
from paceline.common.runtime.http.application import Metrics
from paceline.common.runtime.http.server import HttpServer
from paceline.common.runtime.machine.ports import shared_socket
from paceline.common.runtime.rpc.certificates import Certificates
from paceline.discovery.kube import Kube, KubeError, connected
from starlette.responses import RedirectResponse
from starlette.types import Receive, Scope, Send

from tests.support.kube_api import KubeApi, kube_api
from tests.support.pki import Authority
from tests.support.waiting import until

PER_REQUEST = {  # of 1,000 + 300 tokens, in 100 rounds
    "router": {"requests_total": 1, "time_to_first_token_seconds_count": 1, "request_duration_seconds_count": 1}
    | {"committed_tokens_total": 300, "verify_length_tokens_count": 100, "verify_length_tokens_sum": 400},
    "verifier": {"step_rows_total": 1500},
    "draft": {},
}


class FakeCluster:
    """A cluster that serves any load, and whose pods are ready one iteration after they are requested."""

    def __init__(self, api: KubeApi, kube: Kube) -> None:
        self.api, self.kube = api, kube
        self.now, self.rate, self.acceptance = 0.0, 5.0, 0.75
        self.capacity = {"verifier": 99, "draft": 99}
        self.silent, self.extra = False, ""  # the router's scrape fails; text appended to it
        self.decisions: list[tuple[float, Decision]] = []
        self._counts: dict[str, dict[str, float]] = defaultdict(lambda: defaultdict(float))
        self.scale("verifier", 3)
        self.scale("draft", 1)
        self.restart_autoscaler()

    def restart_autoscaler(
        self,
        mode: str = "scale",
        is_leader: Callable[[], bool] = lambda: True,
        drafts_pool: str = "draft",
        **goals: Any,
    ) -> Autoscaler:
        pools = {"verifiers": {"deployment": "verifier"}, "drafts": {"deployment": drafts_pool}}
        goals = {
            "interval_s": 10,
            "headroom": 1.7,
            "burst_quantile": 0,
            "drafts": {"min": 0, "max": 1, "gpus": 0.25},
        } | goals
        config = AutoscalerConfig.model_validate({"mode": mode, "goals": goals, **pools})
        self.scaler = Autoscaler(
            config,
            Deployments(config, self.kube),
            self.scrape,
            is_leader=is_leader,
            clock=lambda: self.now,
            tracer=NoOpTracer(),
            unix_time=lambda: self.now,
        )
        return self.scaler

    async def save_state(self) -> None:
        await LeaderElector(self.kube, "paceline-autoscaler", "a", lambda: self.now).campaign(self.scaler.saved_state())

    def scale(self, name: str, size: int) -> None:
        self.api.put("deployments", {"metadata": {"name": name}, "spec": {"replicas": size}})

    def size(self, name: str = "verifier") -> int:
        return int(self.api.objects["deployments"][name]["spec"]["replicas"])

    async def scrape(self) -> Scrapes:
        texts = {s: "".join(f"paceline_{k} {v}\n" for k, v in self._counts[s].items()) for s in PER_REQUEST}
        pods = {
            s: {str(n): "" if n else texts[s] for n in range(min(capacity, self.size(s)))}
            for s, capacity in self.capacity.items()
        }
        return {"router": {"0": None if self.silent else texts["router"] + self.extra}, **pods}

    def advance(self) -> None:
        self.now += 10
        for service, counts in PER_REQUEST.items():
            for name, entry in counts.items():
                self._counts[service][name] += 10 * self.rate * entry
        for verdict, share in (("accepted", self.acceptance), ("rejected", 1 - self.acceptance)):
            self._counts["router"][f'draft_position_total{{verdict="{verdict}"}}'] += 1000 * share * self.size("draft")

    async def run(self, seconds: float) -> list[str]:
        """Run the autoscaler and return its reasons, with consecutive duplicates removed."""
        self.decisions = []
        for _ in range(round(seconds / 10)):
            self.advance()
            writes, decision = self.api.requests.count("update deployments"), await self.scaler.run_once()
            assert decision is not None
            assert decision.message
            assert self.api.requests.count("update deployments") <= writes + 1
            self.decisions.append((self.now, decision))
        return [reason for reason, _ in groupby(entry.reason.value for _, entry in self.decisions)]


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[FakeCluster]:
    async with kube_api(tmp_path) as api, connected() as kube:
        made = FakeCluster(api, kube)
        assert await made.run(30) == ["no_metrics", "steady"]  # the first scrape has no deltas
        yield made


async def test_pools_grow_at_once_and_shrink_when_load_has_settled(cluster: FakeCluster) -> None:
    cluster.rate = 20
    assert (await cluster.run(10), cluster.size() >= 7) == (["load"], True)
    _, event = cluster.api.objects["events"].values()
    assert (event["reason"], event["message"]) == ("Load", str(cluster.decisions[0][1]))
    assert ((await cluster.run(130))[-1], cluster.size() >= 9) == ("steady", True)
    cluster.rate = 5
    assert (await cluster.run(130))[:2] == ["settling", "load"]
    (since, held), changed = cluster.decisions[0], next(at for at, entry in cluster.decisions if entry.change)
    assert changed == since + held.hold_s
    assert ((await cluster.run(70))[-1], cluster.size()) == ("steady", 3)
    num_changes = cluster.api.requests.count("update deployments")
    assert f'decisions_total{{reason="load"}} {num_changes}.0' in cluster.scaler.render_metrics()


async def test_unprofitable_draft_workers_scale_to_zero_and_back(cluster: FakeCluster) -> None:
    cluster.acceptance = 0.02
    await cluster.run(250)
    assert cluster.size("draft") == 0
    assert cluster.size() > 3
    cluster.acceptance = 0.75
    assert "probe" in await cluster.run(500)
    assert (cluster.size(), cluster.size("draft")) == (3, 1)


async def test_verifiers_compensate_for_unschedulable_draft_workers(cluster: FakeCluster) -> None:
    cluster.capacity["draft"] = 0
    await cluster.run(200)
    assert cluster.size() > 3
    assert cluster.size("draft") == 1


async def test_unschedulable_pods_limit_growth_and_are_cancelled_when_load_falls(cluster: FakeCluster) -> None:
    cluster.restart_autoscaler(verifiers={"start_s": 90})
    await cluster.run(30)
    cluster.capacity["verifier"], cluster.rate = 3, 10
    assert (await cluster.run(200))[-1] == "steady"
    asked, cluster.rate = cluster.size(), 20
    assert await cluster.run(200) == ["unschedulable", "load", "unschedulable"]
    assert cluster.size() == asked + 1
    cluster.rate = 5
    await cluster.run(100)
    assert cluster.size() == 3


async def test_draft_workers_stay_until_the_verifiers_that_replace_them_are_there(cluster: FakeCluster) -> None:
    cluster.capacity["verifier"], cluster.acceptance = 3, 0.02
    assert "in_flight" in await cluster.run(300)


async def test_metrics_missing_for_ten_minutes_hold_the_pools_and_then_bring_the_fallback(cluster: FakeCluster) -> None:
    cluster.restart_autoscaler(verifiers={"fallback": 7})
    cluster.silent = True
    assert (await cluster.run(600), cluster.size()) == (["no_metrics"], 3)
    assert (await cluster.run(20), cluster.size()) == (["fallback"], 7)
    cluster.silent = False
    await cluster.run(40)
    assert cluster.size() == 7, "one observation does not justify a scale-down"
    await cluster.run(140)
    assert cluster.size() == 3


@pytest.mark.parametrize(
    "sample",
    [
        "overload_queue_held_requests NaN",
        "overload_queue_held_requests -5",
        "step_seconds_sum 1e6",
        "committed_tokens_total 1e12",
        "requests_total +Inf",
    ],
)
async def test_an_implausible_metric_changes_nothing(cluster: FakeCluster, sample: str) -> None:
    cluster.extra = f"paceline_{sample}\n"
    assert (await cluster.run(10), cluster.size()) == (["implausible"], 3)
    cluster.extra = ""
    assert ((await cluster.run(50))[-1], cluster.size()) == ("steady", 3)


async def test_a_queue_of_requests_that_were_aborted_decays(cluster: FakeCluster) -> None:
    cluster.extra, cluster.rate = "paceline_overload_queue_held_requests 500\n", 0
    await cluster.run(10)
    assert cluster.size() <= 4 * 3
    await cluster.run(600)
    assert cluster.size() == 1


async def test_oscillating_load_does_not_cause_flapping(cluster: FakeCluster) -> None:
    moments = []
    for turn in range(30):
        cluster.rate = (6 + turn / 2) * (1.5 if turn % 2 else 0.7)
        await cluster.run(10)
        moments += [at for at, entry in cluster.decisions if entry.change]
    gaps = [later - earlier for earlier, later in pairwise(moments)]
    assert min(map(sum, pairwise(gaps))) > 30


async def test_the_budget_is_kept(cluster: FakeCluster) -> None:
    cluster.restart_autoscaler(gpu_hours_per_day=24 * 5.25)
    cluster.rate = 20
    assert ((await cluster.run(100))[-1], cluster.size()) == ("budget", 5)
    await cluster.save_state()
    cluster.restart_autoscaler(gpu_hours_per_day=24 * 2.25)
    await cluster.run(100)
    assert cluster.size() == 2


async def test_a_new_autoscaler_gives_a_busy_pool_above_the_budget_an_hour(cluster: FakeCluster) -> None:
    cluster.restart_autoscaler(gpu_hours_per_day=24 * 2.25)
    await cluster.run(3500)
    assert cluster.size() == 3
    await cluster.run(200)
    assert cluster.size() == 2


async def test_budget_savings_survive_a_restart(cluster: FakeCluster) -> None:
    cluster.restart_autoscaler(gpu_hours_per_day=24 * 9.25)
    await cluster.run(600)  # saves one GPU-hour
    await cluster.save_state()
    cluster.restart_autoscaler(gpu_hours_per_day=24 * 9.25)
    cluster.rate = 50
    await cluster.run(60)
    assert cluster.size() == 10


@pytest.mark.parametrize(("downtime_s", "is_kept"), [(60, True), (4000, False)])
async def test_the_reserve_for_bursts_survives_a_restart(
    cluster: FakeCluster, downtime_s: float, is_kept: bool
) -> None:
    goals = {"burst_quantile": 0.85, "burst_window_s": 3600}
    cluster.restart_autoscaler(**goals)
    for cluster.rate, seconds in ((1, 100), (30, 40), (1, 200)):
        await cluster.run(seconds)
    reserve = cluster.size()
    assert reserve > 9
    assert "provisioning for recent bursts" in cluster.decisions[-1][1].evidence
    await cluster.save_state()
    cluster.now += downtime_s
    assert cluster.restart_autoscaler(**goals).saved_state() is None, "it would overwrite the stored state"
    await cluster.run(200)
    assert cluster.size() == (reserve if is_kept else 1)


@pytest.mark.parametrize("state", ["{", '{"format_version": 2}'])
async def test_an_unusable_saved_state_is_reported_and_ignored(cluster: FakeCluster, caplog, state: str) -> None:
    metadata = {"name": "paceline-autoscaler", "annotations": {STATE_ANNOTATION: state}}
    cluster.api.put("leases", {"metadata": metadata})
    cluster.restart_autoscaler()
    assert await cluster.run(30) == ["no_metrics", "steady"]
    assert "damaged or from a newer release" in caplog.text


async def test_a_restart_keeps_pods_that_are_not_ready_for_the_whole_window(cluster: FakeCluster) -> None:
    cluster.capacity["verifier"], cluster.rate = 1, 0
    cluster.restart_autoscaler()
    await cluster.run(120)
    assert cluster.size() == 3
    await cluster.run(30)
    assert cluster.size() == 1


async def test_verifiers_are_sized_for_a_draft_pool_that_the_autoscaler_does_not_own(cluster: FakeCluster) -> None:
    cluster.restart_autoscaler(drafts_pool="")
    assert await cluster.run(200) == ["no_metrics", "steady"]
    cluster.scale("draft", 0)
    await cluster.run(200)
    assert (cluster.size() > 3, cluster.size("draft")) == (True, 0)


async def test_a_change_between_reading_and_writing_is_not_overwritten_nor_fought_over(cluster: FakeCluster) -> None:
    cluster.rate = 20
    cluster.api.before_write = lambda resource: cluster.scale("verifier", 2)
    assert (await cluster.run(10), cluster.size()) == (["conflict"], 2)
    cluster.api.before_write = lambda resource: None
    assert await cluster.run(OTHER_OWNER_HOLD_S + 10) == ["other_owner", "load"]


async def test_api_server_errors_are_reported_and_retried(cluster: FakeCluster) -> None:
    cluster.rate, cluster.api.unreachable = 20, True
    assert await cluster.run(60) == ["api_error"]
    cluster.api.unreachable, cluster.api.denied = False, {"deployments"}
    await cluster.run(10)
    assert "needs a Role" in cluster.decisions[0][1].message
    cluster.api.denied = {"events"}
    assert await cluster.run(10) == ["load"]


async def test_a_dry_run_exports_sizes_for_keda_and_hpa(cluster: FakeCluster) -> None:
    cluster.restart_autoscaler("export", policy="threshold")
    cluster.extra = "paceline_overload_queue_held_requests 200\n"
    assert ((await cluster.run(150))[-1], cluster.size()) == ("dry_run", 3)
    series = 'paceline_autoscaler_desired_replicas{deployment="verifier"}'
    assert f"{series} 6" in cluster.scaler.render_metrics()
    keda, hpa = (
        yaml.safe_load(
            CliRunner()
            .invoke(paceline, ["autoscale", "--set=verifiers.deployment=verifier", "--namespace=prod", how])
            .output
        )
        for how in ("--print-keda=http://prometheus", "--print-hpa")
    )
    assert keda["spec"]["triggers"][0]["metadata"]["query"] == f'max({series[:-1]},namespace="prod"}})'
    assert keda["metadata"] == hpa["metadata"] == {"name": "verifier", "namespace": "prod"}
    assert series.startswith(hpa["spec"]["metrics"][0]["external"]["metric"]["name"])


async def test_the_standby_takes_over_only_after_the_leader_stops_acting(cluster: FakeCluster) -> None:
    first, second = (LeaderElector(cluster.kube, "lease", name, lambda: cluster.now) for name in "ab")
    scalers = (
        cluster.restart_autoscaler(is_leader=lambda: first.is_leader),
        cluster.restart_autoscaler(is_leader=lambda: second.is_leader),
    )

    async def acting(*campaigning: LeaderElector) -> list[bool]:
        cluster.advance()
        for entry in campaigning:
            await entry.campaign()
        return [await entry.run_once() is not None for entry in scalers]

    for _ in range(LEASE_DURATION_S // 5):
        assert await acting(first, second) == [True, False]
    assert 'ready_replicas{deployment="verifier"}' in scalers[0].render_metrics()
    assert "_replicas{" not in scalers[1].render_metrics()
    assert [await acting(second) for _ in range(3)] == [[True, False], [False, False], [False, True]]
    assert await acting(first, second) == [False, True]
    await second.resign()
    assert await acting(first) == [True, False]
    cluster.api.unreachable = True
    with pytest.raises(KubeError):
        await acting(first)
    assert await acting() == [False, False]


async def test_the_lease_is_deleted_with_the_verifiers_deployment(cluster: FakeCluster) -> None:
    cluster.api.put("leases", {"metadata": {"name": "lease"}})  # as earlier releases left it
    cluster.api.put("deployments", {"metadata": {"name": "verifier", "uid": "7"}, "spec": {"replicas": 1}})
    pools = Deployments(AutoscalerConfig(verifiers=ScaledPool(deployment="verifier")), cluster.kube)
    assert pools.lease_owner is None
    await pools.sizes()
    await LeaderElector(cluster.kube, "lease", "a", lambda: 0.0).campaign(owner=pools.lease_owner)
    owner = {"apiVersion": "apps/v1", "kind": "Deployment", "name": "verifier", "uid": "7"}
    assert cluster.api.objects["leases"]["lease"]["metadata"]["ownerReferences"] == [owner]


async def test_the_loser_of_a_lease_race_does_not_lead(cluster: FakeCluster) -> None:
    cluster.api.before_write = lambda resource: cluster.api.put("leases", {"metadata": {"name": "lease"}})
    await (late := LeaderElector(cluster.kube, "lease", "a", lambda: 0.0)).campaign()
    assert not late.is_leader


def test_new_and_restarted_workers_cause_no_jump_in_totals() -> None:
    tracker = ActivityTracker()

    def rows(now: float, **counts: int | None) -> float | None:
        verifiers = {at: None if n is None else f"paceline_step_rows_total {n}" for at, n in counts.items()}
        activity = tracker.update({"router": {"r": ""}, "verifier": verifiers}, now)
        return None if activity is None else activity.step_tokens

    assert [rows(0, a=50), rows(1, a=60, b=900), rows(2, a=3, b=910), rows(3, a=None, b=920)] == [None, 10, 20, 20]


async def test_routers_are_scraped_by_address_under_their_certificates_name(tmp_path: Path) -> None:
    files, bound = (
        Authority().issue(tmp_path, "frontend").model_copy(update={"ca_file": ""}),
        shared_socket("127.0.0.1", 0),
    )
    server = HttpServer(Metrics("some 1"), bound, grace_s=0, tls=Certificates(files, "tls").https())
    config = AutoscalerConfig(
        router_metrics=f"https://127.0.0.1:{bound.getsockname()[1]}/metrics", router_ca_file=files.cert_file,
        router_name="frontend", verifiers=ScaledPool(metrics="http://127.0.0.1:1/metrics"),
    )  # fmt: skip
    await server.start()

    async def scraped() -> bool:
        scrapes = await Scraper(config, "").scrape()
        return scrapes == {"router": {"127.0.0.1": "some 1"}, "verifier": {"127.0.0.1": None}, "draft": {}}

    await until(scraped)
    wrong_name = await Scraper(config.model_copy(update={"router_name": "other"}), "").scrape()
    assert wrong_name["router"] == {"127.0.0.1": None}
    await server.stop()


async def test_scrapes_are_direct_bounded_and_quiet(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    requests = []

    async def app(scope: Scope, receive: Receive, send: Send) -> None:
        requests.append((scope["path"], dict(scope["headers"])[b"authorization"]))
        responses = {"/ok": Metrics("a 1"), "/moved": RedirectResponse("/ok"), "/large": Metrics("a 1\n" * 100)}
        await responses[scope["path"]](scope, receive, send)

    bound = shared_socket("127.0.0.1", 0)
    url = f"http://127.0.0.1:{bound.getsockname()[1]}"
    server = HttpServer(app, bound, grace_s=0)
    await server.start()
    monkeypatch.setattr(scraping, "MAX_RESPONSE_BYTES", 100)
    monkeypatch.setenv("http_proxy", url)  # a proxied request would arrive with an absolute URL as its path
    monkeypatch.setenv("no_proxy", "")
    caplog.set_level(logging.INFO)
    pools = {"verifiers": {"metrics": f"{url}/moved"}, "drafts": {"metrics": f"{url}/large"}}
    scrapes = await Scraper(AutoscalerConfig.model_validate({"router_metrics": f"{url}/ok", **pools}), "key").scrape()
    await server.stop()
    assert [texts["127.0.0.1"] for texts in scrapes.values()] == ["a 1", None, None]
    assert sorted(requests) == [(path, b"Bearer key") for path in ("/large", "/moved", "/ok")]
    assert not [record for record in caplog.records if record.name == "httpx"]
