"""``paceline up`` with scripted services: the ready line, signals, the demo, and that nothing is left running."""

import asyncio
import contextlib
import json
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
import yaml
from click.testing import CliRunner
from paceline.cli.main import paceline
from paceline.cli.serving.eval_demo import compare
from paceline.cli.serving.serve import run
from paceline.common.terminal.errors import Failure
from paceline.common.types.errors import Unavailable
from paceline.local.child import NEVER
from paceline.local.cluster import ClusterSpec, LocalCluster

from tests.support.redis_servers import program
from tests.support.signals import ignoring
from tests.support.waiting import PATIENCE_S, until, until_blocking, until_exited
from tests.unit.cli.cli_scripted import TARGET_ONLY, Scripted, completed, service_commands, started, tokens

READY = re.compile(r"paceline ready http=(http://127\.0\.0\.1:\d+) grpc=(127\.0\.0\.1:\d+) logs=(\S+)\n")
DRIVER = """
import asyncio, json, sys
from pathlib import Path
from paceline.cli.serving.serve import run
from paceline.local.cluster import ClusterSpec
commands = {key: tuple(value) for key, value in json.loads(sys.argv[1]).items()}
spec = ClusterSpec(model="fake", commands=commands, log_dir=Path(sys.argv[2]), settings=tuple(sys.argv[3:]))
sys.exit(asyncio.run(run(spec, demo=False, color=False)))
"""


@contextlib.contextmanager
def up(
    tmp_path: Path, *settings: str, ignored: signal.Signals | None = None
) -> Iterator[tuple[subprocess.Popen[str], list[int]]]:
    """A running ``up``, and the ids of its children."""
    commands = json.dumps(service_commands(tmp_path))
    command = [sys.executable, "-c", DRIVER, commands, str(tmp_path / "logs"), *settings]
    command = command if ignored is None else ignoring(ignored, command)
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        line = process.stdout.readline()
        assert READY.fullmatch(line), line
        children = [child.pid for child in psutil.Process(process.pid).children(recursive=True)]
        assert len(children) >= 3
        yield process, children
        with contextlib.suppress(ProcessLookupError):
            process.kill()
    until_exited(children)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_a_signal_stops_everything_in_order(tmp_path: Path, number: signal.Signals) -> None:
    with up(tmp_path) as (process, _):
        process.send_signal(number)
        out, err = process.communicate(timeout=PATIENCE_S)
    assert (process.returncode, out) == (0, "")
    stopped = re.findall(r"(\S+): stopped", err)
    assert stopped == ["router", "draft-0", "verifier-0"]
    assert err.count("\nwarning: it could be faster [if you will]\n") == 1  # though two workers logged it
    assert "Traceback" not in err


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGHUP])
def test_inherited_ignored_signals_stay_ignored(tmp_path: Path, number: signal.Signals) -> None:
    with up(tmp_path, ignored=number) as (process, _):
        ignored = re.search(r"SigIgn:\s*(\w+)", Path(f"/proc/{process.pid}/status").read_text())[1]
        assert int(ignored, 16) & 1 << (number - 1)
        process.send_signal(signal.SIGTERM)
        out, err = process.communicate(timeout=PATIENCE_S)
    assert (process.returncode, out) == (0, "")
    assert err.count(": stopped") == 3


def test_ctrl_c_twice_leaves_nothing(tmp_path: Path) -> None:
    with up(tmp_path, "draft.default_drafter=stubborn") as (process, _):
        process.send_signal(signal.SIGINT)
        assert process.stderr is not None
        while "Ctrl-C again to kill" not in process.stderr.readline():
            pass  # bounded by the test's timeout
        process.send_signal(signal.SIGINT)
        process.communicate(timeout=PATIENCE_S)
    assert process.returncode == 130


def test_sigkill_leaves_no_process(tmp_path: Path) -> None:
    with up(tmp_path, "draft.default_drafter=stubborn") as (process, _):
        process.kill()
        process.communicate(timeout=PATIENCE_S)
    assert process.returncode == -signal.SIGKILL


@pytest.mark.e2e
def test_sigkill_also_ends_the_cache_server(tmp_path: Path) -> None:
    program()
    with up(tmp_path, "cache.redis=own") as (process, _):
        kept = yaml.safe_load((tmp_path / "logs" / "verifier-0.yaml").read_text())["cache"]
        socket = Path(kept["redis"].removeprefix("unix://"))
        until_blocking(socket.exists, "the server")
        process.kill()
        process.communicate(timeout=PATIENCE_S)
        until_blocking(lambda: not socket.parent.exists(), "its folder to go")


async def test_a_dead_router_ends_up(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    spec = ClusterSpec(model="fake", commands=service_commands(tmp_path), restart=NEVER, log_dir=tmp_path)
    running = asyncio.create_task(run(spec, demo=False, color=False))
    parent = psutil.Process()
    await until(lambda: READY.search(capsys.readouterr().out), "the ready line")
    next(child for child in parent.children() if "router" in child.cmdline()).kill()
    with pytest.raises(Unavailable, match="router: exited and will not be restarted"):
        await running
    assert parent.children() == []


def _demo_spec(tmp_path: Path, server: Scripted) -> ClusterSpec:
    commands = service_commands(tmp_path)
    commands["router"] += ("--announce", server.address)
    return ClusterSpec(model="fake", commands=commands, log_dir=tmp_path)


async def test_the_demo_completes_each_kind_of_text_and_stops(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with Scripted() as server:
        assert await run(_demo_spec(tmp_path, server), demo=True, color=False) == 0
    out, err = capsys.readouterr()
    assert READY.match(out)
    assert len(re.findall(r"One two three four five six +│ One two three four five six", out)) == 4
    labels = re.findall(r"(\w+): decode [\d.]+ → [\d.]+ tokens/s, [\d.]+× plain, identical text", out)
    assert labels == ["chat", "code", "JSON", "edit", "overall"]
    assert "drafters       auto: ngram, continuation\n" in err
    assert not any(request.speculation.continuations for request in server.requests)
    assert re.search(r"demo: finished in \d+\.\d s\n$", err)
    assert psutil.Process().children() == []


async def test_a_demo_whose_outputs_differ_fails() -> None:
    scripts = iter([started(), tokens(0, "x", *[TARGET_ONLY] * count), completed(count)] for count in (1, 2, 3))
    with Scripted(lambda *_: iter(next(scripts))) as server, pytest.raises(Failure, match="differ"):
        await compare(server.address, {"chat": "one"}, color=False)


async def test_a_demo_may_differ_where_the_engine_is_lossless_up_to_rounding(capsys) -> None:
    scripts = iter([started(), tokens(0, "x", *[TARGET_ONLY] * count), completed(count)] for count in (1, 2, 3, 2, 2))
    with Scripted(lambda *_: iter(next(scripts)), engine="vllm") as server:
        await compare(server.address, {"chat": "one", "code": "two"}, color=False)
    out = capsys.readouterr().out
    assert re.findall(r"(\w+) text \(lossless up to rounding\)", out) == ["different", "same", "different"]
    assert "identical" not in out


async def test_the_start_timeout_grows_with_the_model(tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text("{}")
    with (tmp_path / "model.safetensors").open("wb") as sparse:
        sparse.truncate(1000 << 20)
    settings = ("verifier.engine.kv_tokens=64",)
    cluster = LocalCluster(ClusterSpec(model=str(tmp_path), commands=service_commands(tmp_path), settings=settings))
    cluster.prepare(lambda line: None)
    async with cluster:
        assert yaml.safe_load((cluster.log_dir / "router.yaml").read_text())["start_timeout_s"] == 1300


async def test_a_demo_without_a_response_fails(tmp_path: Path) -> None:
    script = [started(), completed(0)]
    with Scripted(lambda *_: iter(script)) as server, pytest.raises(Failure, match="generated no tokens"):
        await run(_demo_spec(tmp_path, server), demo=True, color=False)
    assert psutil.Process().children() == []


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (
            "--set nonsense",
            "Error: --set: expected verifier.KEY=VALUE, draft.…, router.…, cache.…, learner.… or autoscaler.…, got",
        ),
        ("--model fake --draft-weights int8", "Error: draft_weights: there is no draft model"),
        ("--set verifier.engine.dtype=int8 --model fake", "Error: verifier.engine.dtype: expected"),
        ("--verifiers 0", "Error: verifiers: expected a whole number, 1 to 64, got 0"),
        ("--config /nowhere.yaml", "Error: --config: expected a readable YAML file, got '/nowhere.yaml'"),
        ("--model no/such/model/at/all", "Error: model: expected"),
        ("--drafts many", "Invalid value for '--drafts'"),
    ],
)
def test_bad_input_is_one_line_and_exit_code_2(arguments: str, words: str) -> None:
    result = CliRunner().invoke(paceline, ["up", *arguments.split()])
    assert result.exit_code == 2
    assert words in result.stderr
