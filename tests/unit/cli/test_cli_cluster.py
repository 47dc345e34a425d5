"""A local cluster of scripted services: configuration, addresses, restarts and shutdown."""

import asyncio
import socket
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import yaml
from paceline.common.runtime.programs.process import ReadyLine
from paceline.common.runtime.rpc.trust import VARIABLE, Trust
from paceline.common.types.errors import InvalidRequest, NotFound, StartFailed, Unavailable
from paceline.drafters.selection import LOOKUPS, default_drafter, drafter_names
from paceline.local.child import NEVER, ChildState, Restart
from paceline.local.cluster import ClusterSpec, LocalCluster, LocalWorkers
from paceline.local.spec import SHIPPED, Configurations

from tests.support.waiting import FOREVER_S, PATIENCE_S, POLL_S, bounded, until
from tests.unit.cli.cli_scripted import service_commands


def spec_of(tmp_path: Path, **fields: Any) -> ClusterSpec:
    return ClusterSpec(
        log_dir=tmp_path / "logs",
        commands=service_commands(tmp_path),
        restart=Restart(backoff_s=0.01),
        start_timeout_s=PATIENCE_S,
        **fields,
    )


def written(tmp_path: Path, name: str) -> dict[str, Any]:
    values = yaml.safe_load((tmp_path / "logs" / f"{name}.yaml").read_text())
    assert isinstance(values, dict)
    return values


def private_text(path: str) -> str:
    """Read a file that only this user may access."""
    file = Path(path)
    assert {checked.stat().st_mode & 0o077 for checked in (file, *file.parent.glob("*.log"), file.parent)} == {0}
    return file.read_text()


async def test_every_process_is_configured_with_its_peers(tmp_path: Path) -> None:
    async with LocalCluster(spec_of(tmp_path, drafts=2, verifiers=1, routers=3)) as cluster:
        assert list(cluster.processes) == ["verifier-0", "draft-0", "draft-1", "router"]
        assert {info.state for info in cluster.processes.values()} == {ChildState.READY}
        router = written(tmp_path, "router")
        assert router["verifiers"] == list(cluster.verifiers) == [cluster.processes["verifier-0"].address]
        assert router["drafts"] == list(cluster.drafts)
        assert router["replicas"] == 3
        assert router["http_port"] == router["grpc_port"] == 0
        assert cluster.http_url == "http://127.0.0.1:8123"
        assert cluster.grpc_address == cluster.processes["router"].address
    assert {info.pid for info in cluster.processes.values()} == {None}


async def test_two_clusters_run_side_by_side(tmp_path: Path) -> None:
    first, second = tmp_path / "a", tmp_path / "b"
    first.mkdir()
    second.mkdir()
    async with LocalCluster(spec_of(first)) as one, LocalCluster(spec_of(second)) as two:
        assert one.grpc_address != two.grpc_address


async def test_a_killed_worker_comes_back_on_its_port(tmp_path: Path) -> None:
    async with LocalWorkers(spec_of(tmp_path)) as workers:
        before = workers.processes["draft-0"]
        await workers.kill("draft-0")
        assert workers.processes["draft-0"].state is ChildState.RESTARTING
        await until(lambda: workers.processes["draft-0"].state is ChildState.READY)
        after = workers.processes["draft-0"]
        assert (after.address, after.restarts) == (before.address, 1)
        assert after.pid != before.pid
        with pytest.raises(NotFound, match="process router: expected one of verifier-0, draft-0"):
            await workers.kill("router")


async def test_a_killed_router_comes_back_on_its_ports_and_workers_stay(tmp_path: Path) -> None:
    async with LocalCluster(spec_of(tmp_path)) as cluster:
        before = cluster.processes
        await cluster.kill("router")
        await until(lambda: cluster.processes["router"].state is ChildState.READY)
        after = cluster.processes
        assert (after["router"].address, after["router"].restarts) == (before["router"].address, 1)
        assert after["verifier-0"] == before["verifier-0"]
        port = before["router"].address.rpartition(":")[2]
        ready = ReadyLine("router", f"127.0.0.1:{port}", 1, "i", "m", http="0.0.0.0:8123")
        assert ready.ports == (f"grpc_port={port}", "http_port=8123")


async def test_ports_stay_reserved_while_a_worker_is_down(tmp_path: Path) -> None:
    away = Restart(backoff_s=FOREVER_S, backoff_max_s=FOREVER_S)
    async with LocalWorkers(replace(spec_of(tmp_path), restart=away)) as workers:
        host, _, port = workers.drafts[0].partition(":")
        await workers.kill("draft-0")
        with socket.socket() as other:
            other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            with pytest.raises(OSError, match="in use"):
                other.bind((host, int(port)))
    with socket.socket() as other:
        other.bind((host, int(port)))


async def test_each_cluster_has_its_own_token(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(VARIABLE, raising=False)
    secrets = set()
    for settings in ((), (), ("verifier.cluster_token_file=/of/mine",)):
        async with LocalWorkers(spec_of(tmp_path, settings=settings)) as workers:
            path = workers.cluster_token_file
            assert Trust.load(path).gate()
            secrets.add(private_text(path))
            assert written(tmp_path, "draft-0")["cluster_token_file"] == path
            assert written(tmp_path, "verifier-0")["cluster_token_file"] == ("/of/mine" if settings else path)
    assert len(secrets) == 3
    monkeypatch.setenv(VARIABLE, "one-that-is-given")
    async with LocalWorkers(spec_of(tmp_path)) as workers:
        assert workers.cluster_token_file == written(tmp_path, "verifier-0")["cluster_token_file"] == ""


@pytest.mark.parametrize(("victim", "fatal"), [("router", True), ("verifier-0", True), ("draft-0", False)])
async def test_a_cluster_fails_with_its_router_or_its_last_target(tmp_path: Path, victim: str, fatal: bool) -> None:
    spec = spec_of(tmp_path)
    async with LocalCluster(ClusterSpec(log_dir=spec.log_dir, commands=spec.commands, restart=NEVER)) as cluster:
        failed = asyncio.create_task(cluster.failed())
        await cluster.kill(victim)
        if fatal:
            assert (await bounded(failed)).startswith(f"{victim}: exited and will not be restarted")
            return
        await until(lambda: cluster.processes[victim].state is ChildState.FAILED, f"{victim} to be given up")
        await asyncio.sleep(POLL_S)  # whoever waits for a change has looked since
        assert not failed.done()
        failed.cancel()


async def test_a_service_that_refuses_its_configuration_stops_the_rest(tmp_path: Path) -> None:
    spec = spec_of(tmp_path, settings=("router.default_drafter=refuse",))
    cluster = LocalCluster(spec)
    with pytest.raises(StartFailed, match=r"router: .*exit code 2.*\ndefault_drafter: expected") as caught:
        await cluster.start()
    assert caught.value.returncode == 2
    assert {info.pid for info in cluster.processes.values()} == {None}


async def test_a_temporary_log_folder_is_removed_unless_something_failed(tmp_path: Path) -> None:
    good = ClusterSpec(commands=service_commands(tmp_path))
    async with LocalWorkers(good) as workers:
        folder = workers.log_dir
        assert _exists(folder)
    assert not _exists(folder)
    bad = ClusterSpec(commands=service_commands(tmp_path), settings=("draft.default_drafter=refuse",))
    workers = LocalWorkers(bad)
    with pytest.raises(StartFailed):
        await workers.start()
    assert _exists(workers.log_dir / "draft-0.log")


def _exists(path: Path) -> bool:
    return path.exists()


async def test_a_port_in_use_is_reported_before_anything_starts(tmp_path: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        cluster = LocalCluster(spec_of(tmp_path, http_port=port))
        with pytest.raises(InvalidRequest, match=f"http_port: expected a free port, got '127.0.0.1:{port}'"):
            await cluster.start()
    assert cluster.processes == {}
    with pytest.raises(Unavailable, match="not started"):
        _ = cluster.grpc_address


def test_settings_win_over_the_file_and_the_file_over_fields(tmp_path: Path) -> None:
    file = tmp_path / "cluster.yaml"
    file.write_text("verifier: {engine: {dtype: float16, kv_tokens: 64}, max_queue: 5}\nrouter: {cohorts: 2}\n")
    spec = ClusterSpec(dtype="float32", threads=3, config=str(file), settings=("verifier.max_queue=7",))
    target: Any = Configurations(spec).of("verifier", {})
    assert (target.engine.model, target.engine.threads) == ("demo", 3)
    assert (target.engine.dtype, target.engine.kv_tokens, target.max_queue) == ("float16", 64, 7)
    router: Any = Configurations(spec).of("router", {"verifiers": ["a:1"]})
    assert (router.cohorts, router.verifiers) == (2, ("a:1",))


@pytest.mark.parametrize(
    ("fields", "model"),
    [
        ({}, None),
        ({"draft_model": "demo@layers=6"}, "demo@layers=6"),
        ({"model": "/some/model"}, None),
        ({"draft_model": "none"}, None),
        ({"model": "big", "draft_model": "small"}, "small"),
        ({"draft_model": "none", "settings": ("draft.engine.model=other",)}, "other"),
    ],
)
def test_draft_model_selection(fields: dict[str, Any], model: str | None) -> None:
    draft: Any = Configurations(ClusterSpec(**fields)).of("draft", {})
    assert (draft.engine and draft.engine.model) == model


@pytest.mark.parametrize(
    ("fields", "drafters"),
    [
        ({}, (*LOOKUPS, "dspark", "auto")),
        ({"draft_model": "demo@layers=6"}, (*LOOKUPS, "model", "dspark", "auto")),
        ({"drafter_checkpoint": "none"}, (*LOOKUPS, "auto")),
        ({"model": "demo@layers=2"}, (*LOOKUPS, "auto")),
        ({"model": "big", "draft_model": "small"}, (*LOOKUPS, "model", "auto")),
        ({"model": "big", "settings": ("draft.engine.model=small",)}, (*LOOKUPS, "model", "auto")),
    ],
)
def test_the_demo_model_has_a_drafter_of_its_own(fields: dict[str, Any], drafters: tuple[str, ...]) -> None:
    configurations = Configurations(ClusterSpec(**fields))
    draft: Any = configurations.of("draft", {})
    target: Any = configurations.of("verifier", {})
    assert drafter_names(draft) == drafters
    assert default_drafter(draft) == "auto"
    assert (draft.auto_model == "model") == ({"model", "dspark"} <= set(drafters))
    assert target.projectors == ((str(SHIPPED["demo"]),) if "dspark" in drafters else ())


def test_target_and_draft_weight_formats_are_independent() -> None:
    configurations = Configurations(
        ClusterSpec(draft_model="demo@layers=6", draft_weights="int4", settings=("verifier.engine.weights=int8",))
    )
    target: Any = configurations.of("verifier", {})
    draft: Any = configurations.of("draft", {})
    assert (target.engine.weights, draft.engine.weights) == ("int8", "int4")
    plain: Any = Configurations(ClusterSpec(draft_model="small", weights="int4")).of("draft", {})
    assert plain.engine.weights == ""
    with pytest.raises(InvalidRequest, match="draft_weights: there is no draft model to quantise"):
        Configurations(ClusterSpec(draft_weights="int8")).check()


def test_pools_divide_the_cores() -> None:
    one: Any = Configurations(ClusterSpec()).of("verifier", {})
    many: Any = Configurations(ClusterSpec(verifiers=64)).of("verifier", {})
    assert one.engine.threads >= many.engine.threads >= 1


@pytest.mark.parametrize(
    ("fields", "words"),
    [
        ({"settings": ("engine.dtype=float32",)}, "--set: expected SECTION.KEY=VALUE"),
        ({"settings": ("verifier.engine.dtype=int8",)}, "verifier.engine.dtype: expected"),
        ({"settings": ("router.nonsense=1",)}, "router.nonsense: expected a known field"),
        ({"verifiers": 0}, "verifiers: expected a whole number, 1 to 64, got 0"),
    ],
)
def test_wrong_fields_are_named(fields: dict[str, Any], words: str) -> None:
    with pytest.raises(InvalidRequest) as caught:
        Configurations(ClusterSpec(**fields)).check()
    assert str(caught.value).startswith(words)


def test_self_drafts_with_a_quantised_copy_of_the_target(tmp_path, monkeypatch):
    def draft_engine(**fields):
        engine = Configurations(ClusterSpec(model="a/b", **fields)).draft.loaded_engine
        return engine.model, engine.weights

    assert draft_engine(draft_model="self") == ("a/b", "int4")
    assert draft_engine(draft_model="self", draft_weights="w8a8") == ("a/b", "w8a8")
    assert draft_engine(settings=("draft.engine.model=self", "verifier.engine.model=c/d")) == ("c/d", "int4")
    assert Configurations(ClusterSpec(draft_model="self")).draft.auto_model == "model"  # not the bundled drafter
    for fields in ({"engine": "vllm"}, {"settings": ("draft.engine.device=cuda",)}):
        with pytest.raises(InvalidRequest, match=r"draft_model: expected a smaller model.*on a CPU"):
            draft_engine(draft_model="self", **fields)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "self").mkdir()
    assert draft_engine(draft_model="self") == ("self", "")


@pytest.mark.model
@pytest.mark.parametrize(("weights", "warns"), [(None, False), ("int4", True)])
def test_self_drafting_for_a_4_bit_target_gets_a_warning(weights, warns):
    lines = []
    LocalWorkers(ClusterSpec(draft_model="self", weights=weights, drafter_checkpoint="none")).prepare(lines.append)
    assert any("will gain little" in line for line in lines) == warns
