"""``paceline status`` with both frontends reachable, one, or neither."""

import json
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from dataclasses import asdict
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result
from paceline.cache.prefixes.record import Record
from paceline.cache.prefixes.segment_folder import SegmentFolder
from paceline.cli.main import paceline
from paceline.cli.operations.status import STATUS_PATH, audit_lines, mode_lines
from paceline.cli.operations.status_details import detail_lines
from paceline.common.types.workers import CacheUsage, TierCapacity
from paceline.router.rounds.counters import OversightCounters
from paceline.telemetry import metrics

from tests.support.waiting import PATIENCE_S
from tests.unit.cli.cli_scripted import Scripted
from tests.unit.router.rounds.test_rounds import played

CACHE = [
    {"name": "memory", "place": "", "trouble": ""},
    {"name": "redis", "place": "/tmp/s", "trouble": ""},
    {"name": "folder", "place": "/full", "trouble": "No space left on device"},
]
RESPONSES: dict[str, Any] = {
    "/healthz": {"status": "ok"},
    "/metrics": """# TYPE paceline_requests_running gauge
paceline_requests_running 2.0
paceline_requests_waiting 1.0
paceline_committed_tokens_total{model="m",source="accepted"} 40.0
paceline_verify_rounds_total{model="m",drafter="ngram"} 10.0
paceline_verify_round_tokens_total{model="m",drafter="ngram"} 25.0
paceline_draft_tokens_total{model="m",drafter="ngram",fate="accepted"} 15.0
paceline_draft_tokens_total{model="m",drafter="ngram",fate="rejected"} 5.0
paceline_draft_tokens_total{model="m",drafter="ngram",fate="unverified"} 7.0
paceline_verify_rounds_total{model="m",drafter="dspark"} 10.0
paceline_verify_round_tokens_total{model="m",drafter="dspark"} 35.0
paceline_draft_tokens_total{model="m",drafter="dspark",fate="accepted"} 25.0
paceline_draft_tokens_total{model="m",drafter="dspark",fate="rejected"} 5.0
paceline_draft_tokens_total{model="m",drafter="dspark",fate="unverified"} 5.0
paceline_draft_calibration_error{drafter="dspark"} 0.031
paceline_draft_calibration_error{drafter="ngram"} 0.02
paceline_draft_ahead_rounds_total{result="hit"} 12.0
paceline_draft_ahead_rounds_total{result="miss"} 3.0
paceline_draft_ahead_rounds_total{result="absent"} 1.0
paceline_hidden_draft_seconds_total 1.5
""",
    "/internal/status": {
        "sessions": 3,
        "rounds": {"total": 40, "missed": 1},
        "workers": [{"address": "a:1", "up": True}],
        "ms": [0.5, 1],
        "stats": {"workers": [{"cache": CACHE}, {"cache": CACHE}, {"cache": []}]},
    },
}


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        content = RESPONSES.get(self.path)
        body = (content if isinstance(content, str) else json.dumps(content)).encode()
        self.send_response(200 if self.path in RESPONSES else 404)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:  # noqa: A002  # the base class's name
        """Keep the test's output clean."""


@pytest.fixture
def web() -> Iterator[str]:
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


def status(address: str, http: str, *more: str) -> Result:
    return CliRunner().invoke(paceline, ["status", "--address", address, "--http", http, *more])


def test_json_has_everything(web: str) -> None:
    with Scripted() as server:
        result = status(server.address, web, "--json")
    value = json.loads(result.stdout)
    assert result.exit_code == 0
    assert (value["models"][0]["verifiers"], value["models"][0]["drafts"]) == (1, 2)
    assert value["health"] == {"status": "ok"}
    assert value["router"]["rounds"] == {"total": 40, "missed": 1}
    assert value["problems"] == []


def test_cache_usage_is_summed_over_verifiers_and_shared_stores_count_once(web, monkeypatch) -> None:
    def verifier(own_folder, **prompt_tokens):
        stores = [("memory", "", 1000), ("redis", "r:1", 500), ("folder", "shared", 4000), ("folder", own_folder, 30)]
        capacities = tuple(TierCapacity(*store) for store in stores)
        return {"cache": CACHE, "cache_usage": asdict(CacheUsage(capacities, prompt_tokens))}

    of_older_releases = [{"cache": CACHE, "cache_usage": asdict(CacheUsage())}, {"cache": CACHE}]
    workers = [verifier("a", computed=100, engine=500), verifier("b", computed=150, redis=250), *of_older_releases]
    monkeypatch.setitem(RESPONSES, STATUS_PATH, {"stats": {"workers": workers}})
    expected = (
        "\ncache capacity in tokens: memory 2,000, redis 500, folder 4,060"
        "\nprompt tokens: 1,000; engine 50.0 %, redis 25.0 %, computed 25.0 %\n"
    )
    with Scripted() as server:
        assert expected in status(server.address, web).stdout
        assert json.loads(status(server.address, web, "--json").stdout)["cache"] == {
            "capacity_tokens": {"memory": 2000, "redis": 500, "folder": 4060},
            "prompt_tokens": {"computed": 250, "engine": 500, "redis": 250},
        }
    assert expected in CliRunner().invoke(paceline, ["cache", "stats", "--http", web]).stdout


def test_a_local_cluster_bypasses_the_proxy(web: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("http_proxy", "https_proxy", "all_proxy"):
        monkeypatch.setenv(name, "http://127.0.0.1:9")
    with Scripted() as server:
        assert json.loads(status(server.address, web, "--json").stdout)["problems"] == []


def test_text_output_has_a_line_per_model_and_every_counter(web: str) -> None:
    with Scripted() as server:
        result = status(server.address, web, "--details")
    assert "m: 1 verifiers, 2 draft workers up; drafters ngram, model; context 2048" in result.stdout
    assert "\ncache: memory, redis /tmp/s; folder /full unavailable: No space left on device\n" in result.stdout
    assert set(result.stdout.splitlines()) >= {
        "health: status=ok",
        "router: sessions=3 ms=[0.5,1]",
        "router.rounds: total=40 missed=1",
        "router.workers[0]: address=a:1 up=true",
    }


@pytest.mark.parametrize("width", [20, 80])
def test_details_share_lines_and_never_split_a_value(width: int) -> None:
    address = "verifier-main-0.verifier-main.a-long-namespace.svc.cluster.local:9000"
    worker = {"address": address, "breaker": "", **{f"n{index}": index for index in range(30)}}
    lines = list(detail_lines("router", {"workers": [worker]}, width))
    assert f"  address={address}" in lines
    assert len(lines) < len(worker) / 2
    assert "breaker" not in "".join(lines)


@pytest.mark.parametrize("has_cache", [False, True])
def test_an_outage_of_one_redis_is_explained_once(web: str, monkeypatch: pytest.MonkeyPatch, has_cache: bool) -> None:
    def user(name: str, trouble: str = "refused", place: str = "r:1") -> dict[str, str]:
        return {"name": name, "place": place, "trouble": trouble}

    workers = [{"cache": [user("redis")]}, {"cache": [user("redis", "write refused")]}] if has_cache else []
    users = [user("registry", "no response: refused"), user("affinity"), user("budgets", "full", "other:1")]
    monkeypatch.setitem(RESPONSES, STATUS_PATH, {"stats": {"workers": workers, "redis": users}})
    with Scripted() as server:
        output = status(server.address, web).stdout
    assert output.count("refused") == 1
    assert "registry, affinity r:1 unavailable" in output
    assert "budgets other:1 unavailable: full" in output


@pytest.mark.parametrize(
    ("autoscaler", "line"),
    [
        ({"summary": "keeping 3", "age_s": 1}, "keeping 3"),
        ({"summary": "keeping 3", "age_s": 300}, "keeping 3; decided 300 s ago"),
        ({}, "no decision yet"),
        ({"problem": "URL: no answer"}, "UNREACHABLE at URL: no answer; check it and router.autoscaler_url"),
    ],
)
def test_the_autoscaler_and_the_traces_have_a_line_each(web, monkeypatch, autoscaler, line) -> None:
    traces = {"destination": "URL", "problem": "down"}
    monkeypatch.setitem(RESPONSES, "/internal/neighbours", {"traces": traces, "autoscaler": autoscaler})
    monkeypatch.setitem(RESPONSES, "/metrics", f"{metrics.LOST_SPANS.name} 7\n")
    with Scripted() as server:
        lines = status(server.address, web).stdout.splitlines()
    assert lines[-2:] == [f"autoscaler: {line}", "traces: NOT EXPORTED to URL: down; 7 spans lost so far"]


def test_cache_tiers_are_reported_as_far_as_they_are_reachable(
    web: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = SegmentFolder(tmp_path, budget_bytes=1 << 20)
    assert folder.append(Record.of(b"k" * 32, b"record"))
    folder.close()
    monkeypatch.setitem(
        RESPONSES, STATUS_PATH, {"stats": {"workers": [{"cache": [*CACHE[:2], {**CACHE[2], "place": str(tmp_path)}]}]}}
    )
    output = CliRunner().invoke(paceline, ["cache", "stats", "--http", web])
    assert output.exit_code == 0
    assert f"\nfolder     {tmp_path}\nrecords    1, 0 of them read since" in output.stdout
    assert "\nredis      /tmp/s\n" in output.stdout
    facts = json.loads(CliRunner().invoke(paceline, ["cache", "stats", "--http", web, "--json"]).stdout)
    assert [(fact["name"], fact.get("records"), bool(fact["trouble"])) for fact in facts] == [
        ("redis", None, True),
        ("folder", 1, True),
    ]
    nobody = CliRunner().invoke(paceline, ["cache", "stats", "--http", "http://127.0.0.1:1"])
    assert (nobody.exit_code, len(nobody.stderr.splitlines())) == (1, 1)


def test_speculation_gain_is_reported_overall_and_per_drafter(web: str) -> None:
    with Scripted() as server:
        output = status(server.address, web).stdout
        seen = json.loads(status(server.address, web, "--json").stdout)["speculation"]
    assert output.splitlines()[2:] == [
        "requests: 2 running, 1 waiting; 0.0 tokens/s",
        "drafts: τ 3.00, 80 % accepted, 20 rounds",
        "  dspark         τ 3.50, 83 % accepted, 10 rounds",
        "  ngram          τ 2.50, 75 % accepted, 10 rounds",
        "scheduling: 12 draft tokens trimmed; calibration error 0.031",
        "draft ahead: 75 % hits in 16 rounds; 1.5 s of drafting hidden",
    ]
    assert (seen["accepted_length"], seen["drafters"]["ngram"]["acceptance_rate"]) == (3.0, 0.75)


def test_status_uses_metrics_that_routers_export() -> None:
    names = set(re.findall(r"^(paceline_\w+)", RESPONSES["/metrics"], re.MULTILINE))
    assert names <= metrics.METRICS.keys()


def test_the_http_port_is_discovered_over_grpc(web: str) -> None:
    with Scripted() as server:
        server.http_port = int(web.rpartition(":")[2])
        result = CliRunner().invoke(paceline, ["status", "--address", server.address, "--json"])
    assert json.loads(result.stdout)["http"] == web
    assert json.loads(result.stdout)["health"] == {"status": "ok"}


def test_it_can_be_watched(web: str) -> None:
    with Scripted() as server:
        command = [sys.executable, "-m", "paceline.cli.main", "status", "--address", server.address, "--http", web]
        with subprocess.Popen([*command, "--watch", "--json"], stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout is not None
            looks = [json.loads(process.stdout.readline()) for _ in range(2)]
            process.send_signal(signal.SIGINT)
            assert process.wait(PATIENCE_S) == 130
    assert [look["speculation"]["tokens_per_s"] for look in looks] == [0.0, 0.0]


def test_swapped_ports_are_reported(web: str) -> None:
    with Scripted() as server:
        output = status(web.removeprefix("http://"), f"http://{server.address}").stderr
    assert "speaks HTTP, not gRPC" in output
    assert "does not speak HTTP/1; is this the gRPC port?" in output


def test_a_non_admin_key_explains_the_missing_counters(web: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(RESPONSES, "/internal/status", {"models": []})
    with Scripted() as server:
        result = status(server.address, web)
    assert result.exit_code == 0
    assert "warning: the router's counters require an admin key" in result.stderr


def test_one_frontend_is_enough(web: str) -> None:
    result = status("127.0.0.1:1", web, "--json")
    assert (result.exit_code, json.loads(result.stdout)["models"]) == (0, None)
    assert json.loads(result.stdout)["problems"][0].startswith("gRPC: ")
    with Scripted() as server:
        result = status(server.address, "http://127.0.0.1:1")
    assert result.exit_code == 0
    assert "warning: http://127.0.0.1:1/healthz: " in result.stderr


def test_no_cluster_is_a_failure_that_says_what_to_do() -> None:
    result = status("127.0.0.1:1", "http://127.0.0.1:1")
    assert result.exit_code == 1
    assert "Error: cluster unreachable: " in result.stderr
    assert result.stderr.endswith("start a cluster with `paceline serve`\n")


def test_an_unwritable_audit_log_is_reported_with_its_losses() -> None:
    counts = asdict(OversightCounters(records_dropped=3, unaudited_answers=2))
    [line] = audit_lines({"stats": {"audit_failure": "No space left on device", "oversight": counts}})
    assert line == "audit log: CANNOT BE WRITTEN: No space left on device; 3 records dropped, 2 responses unaudited"
    assert not audit_lines({"stats": {"oversight": counts}})


def test_learning_is_shown_as_text_in_the_summary_and_the_details(web: str, monkeypatch: pytest.MonkeyPatch) -> None:
    learning = {"message": "[/tmp] \x1b[2J", "pinned": "", "canary": "", "versions": []}
    monkeypatch.setitem(RESPONSES, STATUS_PATH, {"stats": {"learning": learning}})
    with Scripted() as server:
        result = status(server.address, web, "--details")
    assert result.exit_code == 0
    assert "\nlearning: [/tmp]" in result.stdout
    assert result.stdout.count(r"[/tmp] \x1b[2J") == 2


def test_status_explains_each_mode():
    rounds = played("verifier v", "drafter d", "submit s mode=auto", "opened s").rounds
    [line] = mode_lines({"stats": {"modes": [asdict(mode) for mode in rounds.modes()]}})
    assert (
        line == "mode of ngram on v for requests with the drafter ngram: "
        "waiting for drafts with 1 request, to measure its speed"
    )
    assert not mode_lines({"stats": {}})  # an older router
