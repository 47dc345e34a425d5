"""The autoscaler against an API server, in a time that tests set: what it does, and what it refuses by name."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from itertools import groupby, pairwise
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import yaml
from click.testing import CliRunner
from opentelemetry.trace import NoOpTracer
from paceline.cli.main import paceline
from paceline.registry.kube import Kube, KubeError, connected
from paceline.runtime.certificates import Certificates
from paceline.runtime.http.application import Metrics
from paceline.runtime.http.server import HttpServer
from paceline.runtime.ports import shared_socket
from paceline.scaling.autoscaler.leader import DURATION_S, Candidate
from paceline.scaling.autoscaler.scraping import Intervals, Pages, Scraper
from paceline.scaling.autoscaler.service import OTHER_OWNER_S, Autoscaler
from paceline.scaling.autoscaler.settings import AutoscalerConfig, ScaledPool
from paceline.scaling.planning.planner import Decision

from tests.kube_api import KubeApi, kube_api
from tests.pki import Authority
from tests.waiting import until

EACH_REQUEST = {  # of 1,000 + 300 tokens, in 100 rounds
    "router": {"requests_total": 1, "time_to_first_token_seconds_count": 1, "request_duration_seconds_count": 1}
    | {"committed_tokens_total": 300, "verify_length_tokens_count": 100, "verify_length_tokens_sum": 400},
    "verifier": {"step_rows_total": 1500},
    "draft": {},
}


class World:
    """A cluster that serves whatever comes, and whose pods are ready a turn after they are asked for."""

    def __init__(self, api: KubeApi, kube: Kube) -> None:
        self.api, self.kube = api, kube
        self.now, self.rate, self.acceptance = 0.0, 5.0, 0.75
        self.room = {"verifier": 99, "draft": 99}
        self.silent, self.extra = False, ""  # of the router's page
        self.decisions: list[tuple[float, Decision]] = []
        self._counts: dict[str, dict[str, float]] = defaultdict(lambda: defaultdict(float))
        self.scale("verifier", 3)
        self.scale("draft", 1)
        self.begin()

    def begin(self, mode: str = "scale", leads: Callable[[], bool] = lambda: True, **goals: Any) -> Autoscaler:
        pools = {f"{name}s": {"deployment": name} for name in self.room}
        goals = {"headroom": 1.4, "settle_s": 120, "drafts": {"min": 0, "max": 1, "gpus": 0.25}} | goals
        config = AutoscalerConfig.model_validate({"mode": mode, "goals": goals, **pools})
        self.scaler = Autoscaler(
            config, self.kube, self.pages, leads=leads, clock=lambda: self.now, tracer=NoOpTracer()
        )
        return self.scaler

    def scale(self, name: str, size: int) -> None:
        self.api.put("deployments", {"metadata": {"name": name}, "spec": {"replicas": size}})

    def size(self, name: str = "verifier") -> int:
        return int(self.api.objects["deployments"][name]["spec"]["replicas"])

    async def pages(self) -> Pages:
        texts = {s: "".join(f"paceline_{k} {v}\n" for k, v in self._counts[s].items()) for s in EACH_REQUEST}
        pods = {
            s: {str(n): "" if n else texts[s] for n in range(min(room, self.size(s)))} for s, room in self.room.items()
        }
        return {"router": {"0": None if self.silent else texts["router"] + self.extra}, **pods}

    def advance(self) -> None:
        self.now += 10
        for service, counts in EACH_REQUEST.items():
            for name, each in counts.items():
                self._counts[service][name] += 10 * self.rate * each
        for verdict, share in (("accepted", self.acceptance), ("rejected", 1 - self.acceptance)):
            self._counts["router"][f'draft_position_total{{verdict="{verdict}"}}'] += 1000 * share * self.size("draft")

    async def run(self, seconds: float) -> list[str]:
        """The reasons, without repetitions."""
        self.decisions = []
        for _ in range(round(seconds / 10)):
            self.advance()
            writes, decision = self.api.asked.count("update deployments"), await self.scaler.turn()
            assert decision is not None
            assert decision.why
            assert self.api.asked.count("update deployments") <= writes + 1
            self.decisions.append((self.now, decision))
        return [reason for reason, _ in groupby(each.reason.value for _, each in self.decisions)]


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    async with kube_api(tmp_path) as api, connected() as kube:
        made = World(api, kube)
        assert await made.run(30) == ["no_metrics", "steady"]  # counters say nothing at the first look
        yield made


async def test_pools_grow_at_once_and_shrink_when_load_has_settled(world: World) -> None:
    world.rate = 20
    assert await world.run(30) == ["load", "steady"]
    assert world.size() >= 9
    _, _, event, _ = world.api.objects["events"].values()
    assert (event["reason"], event["message"]) == ("Load", str(world.decisions[0][1]))
    world.rate = 5
    assert await world.run(150) == ["settling", "load", "steady"]
    (since, held), changed = world.decisions[0], next(at for at, each in world.decisions if each.change)
    assert (world.size(), changed) == (3, since + held.hold_s)
    assert 'decisions_total{reason="load"} 2' in world.scaler.text()


async def test_drafts_that_do_not_pay_go_and_come_back_from_zero(world: World) -> None:
    world.acceptance = 0.02
    await world.run(250)
    assert world.size("draft") == 0
    assert world.size() > 3
    world.acceptance = 0.75
    assert "probe" in await world.run(500)
    assert (world.size(), world.size("draft")) == (3, 1)


async def test_verifiers_make_up_for_draft_workers_that_do_not_come(world: World) -> None:
    world.room["draft"] = 0
    await world.run(200)
    assert world.size() > 3
    assert world.size("draft") == 1


async def test_a_pod_that_never_comes_is_not_asked_for_again_and_cancelled_when_load_falls(world: World) -> None:
    world.room["verifier"], world.rate = 3, 10
    assert await world.run(200) == ["load", "steady"]
    asked, world.rate = world.size(), 20
    assert await world.run(200) == ["unschedulable", "load", "unschedulable"]
    assert world.size() == asked + 1
    world.rate = 5
    await world.run(40)
    assert world.size() == 3


async def test_draft_workers_stay_until_the_verifiers_that_replace_them_are_there(world: World) -> None:
    world.room["verifier"], world.acceptance = 3, 0.02
    assert "in_flight" in await world.run(300)


async def test_metrics_missing_for_ten_minutes_hold_the_pools_and_then_bring_the_fallback(world: World) -> None:
    world.begin(verifiers={"fallback": 7})
    world.silent = True
    assert (await world.run(600), world.size()) == (["no_metrics"], 3)
    assert (await world.run(20), world.size()) == (["fallback"], 7)
    world.silent = False
    await world.run(40)
    assert world.size() == 7, "one look is not enough to shrink by"
    await world.run(140)
    assert world.size() == 3


@pytest.mark.parametrize(
    "lie",
    [
        "requests_waiting NaN",
        "requests_waiting -5",
        "step_seconds_sum 1e6",
        "committed_tokens_total 1e12",
        "requests_total +Inf",
    ],
)
async def test_a_metric_that_cannot_be_true_changes_nothing(world: World, lie: str) -> None:
    world.extra = f"paceline_{lie}\n"
    assert (await world.run(10), world.size()) == (["implausible"], 3)
    world.extra = ""
    assert ((await world.run(50))[-1], world.size()) == ("steady", 3)


async def test_a_queue_of_requests_that_were_aborted_decays(world: World) -> None:
    world.extra, world.rate = "paceline_requests_waiting 500\n", 0
    await world.run(10)
    assert world.size() <= 4 * 3
    await world.run(600)
    assert world.size() == 1


async def test_load_that_jumps_about_is_no_hail_of_patches(world: World) -> None:
    moments = []
    for turn in range(30):
        world.rate = (6 + turn / 2) * (1.5 if turn % 2 else 0.7)
        await world.run(10)
        moments += [at for at, each in world.decisions if each.change]
    gaps = [later - earlier for earlier, later in pairwise(moments)]
    assert min(map(sum, pairwise(gaps))) > 30


async def test_the_budget_is_kept(world: World) -> None:
    world.begin(gpu_hours_per_day=24 * 5.25)
    world.rate = 20
    assert ((await world.run(100))[-1], world.size()) == ("budget", 5)
    world.begin(gpu_hours_per_day=24 * 2.25)
    await world.run(100)
    assert world.size() == 2


async def test_a_change_between_reading_and_writing_is_not_overwritten_nor_fought_over(world: World) -> None:
    world.rate = 20
    world.api.before_write = lambda resource: world.scale("verifier", 2)
    assert (await world.run(10), world.size()) == (["conflict"], 2)
    world.api.before_write = lambda resource: None
    assert await world.run(OTHER_OWNER_S + 10) == ["other_owner", "load"]


async def test_an_api_server_that_is_away_or_refuses_is_named_and_waited_for(world: World) -> None:
    world.rate, world.api.away = 20, True
    assert await world.run(60) == ["api_error"]
    world.api.away, world.api.denied = False, {"deployments"}
    await world.run(10)
    assert "needs a Role" in world.decisions[0][1].why
    world.api.denied = {"events"}
    assert await world.run(10) == ["load"]


async def test_a_dry_run_only_tells_and_others_can_follow_it(world: World) -> None:
    world.begin("export", policy="threshold")
    world.extra = "paceline_requests_waiting 200\n"
    assert ((await world.run(150))[-1], world.size()) == ("dry_run", 3)
    series = 'paceline_autoscaler_desired_replicas{deployment="verifier"}'
    assert f"{series} 6" in world.scaler.text()
    keda, hpa = (
        yaml.safe_load(CliRunner().invoke(paceline, ["autoscale", "--set=verifiers.deployment=verifier", how]).output)
        for how in ("--print-keda=http://prometheus", "--print-hpa")
    )
    assert keda["spec"]["triggers"][0]["metadata"]["query"] == f"max({series})"
    assert series.startswith(hpa["spec"]["metrics"][0]["external"]["metric"]["name"])


async def test_of_two_one_acts_and_the_other_takes_over_only_after_it_has_stopped(world: World) -> None:
    first, second = (Candidate(world.kube, "lease", name, lambda: world.now) for name in "ab")
    scalers = world.begin(leads=lambda: first.leads), world.begin(leads=lambda: second.leads)

    async def acting(*campaigning: Candidate) -> list[bool]:
        world.advance()
        for each in campaigning:
            await each.campaign()
        return [await each.turn() is not None for each in scalers]

    for _ in range(DURATION_S // 5):
        assert await acting(first, second) == [True, False]
    assert "desired_replicas{" not in scalers[1].text()
    assert [await acting(second) for _ in range(3)] == [[True, False], [False, False], [False, True]]
    assert await acting(first, second) == [False, True]
    await second.resign()
    assert await acting(first) == [True, False]
    world.api.away = True
    with pytest.raises(KubeError):
        await acting(first)
    assert await acting() == [False, False]


async def test_who_loses_the_race_for_the_lease_does_not_lead(world: World) -> None:
    world.api.before_write = lambda resource: world.api.put("leases", {"metadata": {"name": "lease"}})
    await (late := Candidate(world.kube, "lease", "a", lambda: 0.0)).campaign()
    assert not late.leads


def test_workers_that_come_or_start_again_make_no_jump() -> None:
    intervals = Intervals()

    def rows(now: float, **counts: int | None) -> float | None:
        verifiers = {at: None if n is None else f"paceline_step_rows_total {n}" for at, n in counts.items()}
        seen = intervals.since_last({"router": {"r": ""}, "verifier": verifiers}, now)
        return None if seen is None else seen.rows

    assert [rows(0, a=50), rows(1, a=60, b=900), rows(2, a=3, b=910), rows(3, a=None, b=920)] == [None, 10, 20, 20]


async def test_routers_are_scraped_by_address_under_their_certificates_name(tmp_path: Path) -> None:
    files, bound = Authority().issue(tmp_path, "door").model_copy(update={"ca_file": ""}), shared_socket("127.0.0.1", 0)
    server = HttpServer(Metrics("some 1"), bound, grace_s=0, tls=Certificates(files, "tls").https())
    config = AutoscalerConfig(
        router_metrics=f"https://127.0.0.1:{bound.getsockname()[1]}/metrics", router_ca_file=files.cert_file,
        router_name="door", verifiers=ScaledPool(metrics="http://127.0.0.1:1/metrics"),
    )  # fmt: skip
    await server.start()
    async with aiohttp.ClientSession() as web:

        async def scraped() -> bool:
            pages = await Scraper(config, "", web).pages()
            return pages == {"router": {"127.0.0.1": "some 1"}, "verifier": {"127.0.0.1": None}, "draft": {}}

        await until(scraped)
    await server.stop()
