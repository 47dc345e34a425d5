"""The supervisor with tiny children: readiness, start failures, restarts, stop order and SIGKILL."""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Mapping
from pathlib import Path

import psutil
import pytest
from paceline.common.runtime.programs.command import EXIT_RETRY
from paceline.common.runtime.programs.process import ADDRESS_PREFIX, READY_PREFIX
from paceline.common.types.errors import StartFailed
from paceline.local.child import NEVER, ChildState, ProcessSpec, Restart
from paceline.local.supervisor import Supervisor

from tests.support.waiting import FOREVER_S, PATIENCE_S, bounded, doubling_deadlines, until, until_exited

CHILD = f"""
import json, os, signal, subprocess, sys, time
mode, note = sys.argv[1], sys.argv[2]
port = sys.argv[sys.argv.index("--set") + 1] if "--set" in sys.argv else "port=4242"
def stop(*_):
    with open(note, "a") as file:
        file.write(sys.argv[3] + chr(10))
    sys.exit(0)
signal.signal(signal.SIGTERM, signal.SIG_IGN if mode == "stubborn" else stop)
if mode == "busy" and not os.path.exists(note):
    open(note, "w").close()
    print("Ray did not start", file=sys.stderr)
    sys.exit({EXIT_RETRY})
if mode == "early":
    sys.exit("model: expected one that exists, got 'nonsense'")
if mode == "bad-config":
    print("port: expected a number, got 'x'", file=sys.stderr)
    sys.exit(2)
if mode == "grandchild":
    command = "import time; print('grandchild'); time.sleep({FOREVER_S})"
    grandchild = subprocess.Popen([sys.executable, "-S", "-c", command], start_new_session=True)
    with open(note, "a") as file:
        file.write(str(grandchild.pid) + chr(10))
if mode == "loading":
    print("{ADDRESS_PREFIX}127.0.0.1:" + port[5:], flush=True)
    while not os.path.exists(note):
        time.sleep(0.01)
if mode == "warning":
    print("paceline draft: warning: slow", file=sys.stderr, flush=True)
if mode == "mute":
    print("still loading", file=sys.stderr, flush=True)
if mode != "mute":
    ready = dict(service="draft", address="127.0.0.1:" + port[5:], pid=os.getpid(), incarnation="i", model_id="m")
    print("{READY_PREFIX}" + json.dumps(ready), flush=True)
if mode == "crash":
    sys.exit(3)
time.sleep({FOREVER_S})
"""

Specs = Callable[..., ProcessSpec]


@pytest.fixture
def note(tmp_path: Path) -> Path:
    return tmp_path / "note"


@pytest.fixture
def specs(tmp_path: Path, note: Path) -> Specs:
    script = tmp_path / "child.py"
    script.write_text(CHILD)

    def make(
        name: str, mode: str = "good", *, timeout_s: float = PATIENCE_S, restart: Restart = NEVER, stage: int = 0
    ) -> ProcessSpec:
        arguments = ("-S", str(script), mode, str(note), name)
        return ProcessSpec(name, arguments, ready_timeout_s=timeout_s, restart=restart, stop_stage=stage)

    return make


@pytest.fixture
async def supervisor(tmp_path: Path) -> AsyncIterator[Supervisor]:
    supervisor = Supervisor(tmp_path, grace_s=5.0)
    yield supervisor
    await supervisor.stop()
    assert all(child.pid is None for child in supervisor.children.values())


async def test_children_start_concurrently(supervisor: Supervisor, specs: Specs) -> None:
    first, second = await supervisor.start(specs("a"), specs("b"))
    assert (first.service, first.address) == ("draft", "127.0.0.1:4242")
    assert [child.pid for child in supervisor.children.values()] == [first.pid, second.pid]
    assert os.getsid(first.pid) == first.pid != os.getsid(0)


async def test_the_last_child_starts_once_the_others_hold_their_ports(
    supervisor: Supervisor, specs: Specs, note: Path
) -> None:
    received: list[Mapping[str, str]] = []

    def last(addresses: Mapping[str, str]) -> ProcessSpec:
        received.append(dict(addresses))
        assert supervisor.children["a"].ready is None, "it has loaded already"
        note.touch()  # what the others wait for
        return specs("last")

    ready = await supervisor.start(specs("a", "loading"), specs("b"), last=last)
    assert received == [{"a": "127.0.0.1:4242", "b": "127.0.0.1:4242"}]
    assert [child.pid for child in ready] == [supervisor.children[name].pid for name in ("a", "b", "last")]


async def test_a_child_that_dies_before_it_holds_its_port_fails_the_start(supervisor: Supervisor, specs: Specs) -> None:
    with pytest.raises(StartFailed, match="early"):
        await supervisor.start(specs("a"), specs("early", "early"), last=lambda _: specs("last"))
    assert list(supervisor.children) == ["a", "early"]


async def test_a_start_that_is_cancelled_lets_its_children_end_in_order(
    supervisor: Supervisor, specs: Specs, note: Path
) -> None:
    requested = asyncio.Event()

    def last(addresses: Mapping[str, str]) -> ProcessSpec:
        requested.set()
        return specs("router", "loading")

    starting = asyncio.create_task(supervisor.start(specs("draft-0", "loading", stage=1), last=last))
    await bounded(requested.wait())
    await bounded(supervisor.children["router"].wait_for_address())
    starting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await starting
    assert _words(note) == ["router", "draft-0"]


async def test_a_start_timeout_reports_the_log_tail(tmp_path: Path, specs: Specs) -> None:
    for timeout_s in doubling_deadlines():
        log_dir = tmp_path / f"logs-{timeout_s}"
        log_dir.mkdir()
        supervisor = Supervisor(log_dir)  # a child's name and log serve only one attempt
        with pytest.raises(StartFailed, match=f"mute: .* not ready within {timeout_s:g} s; .*") as caught:
            await supervisor.start(specs("mute", "mute", timeout_s=timeout_s))
        assert caught.value.returncode is None
        assert supervisor.children["mute"].pid is None
        if str(caught.value).endswith("mute.log\nstill loading"):
            return
    pytest.fail("the log tail is missing")


@pytest.mark.parametrize(("mode", "returncode", "words"), [("early", 1, "nonsense"), ("bad-config", 2, "port: exp")])
async def test_an_early_exit_reports_its_cause(
    supervisor: Supervisor, specs: Specs, mode: str, returncode: int, words: str
) -> None:
    with pytest.raises(StartFailed, match=f"failed to start: exit code {returncode}; .*\n.*{words}") as caught:
        await supervisor.start(specs(mode, mode))
    assert caught.value.returncode == returncode


async def test_one_failure_stops_the_others(supervisor: Supervisor, specs: Specs) -> None:
    await supervisor.start(specs("before"))
    with pytest.raises(StartFailed, match="early"):
        await supervisor.start(specs("beside"), specs("early", "early"))
    assert [child.pid for child in supervisor.children.values()] == [None, None, None]


async def test_a_killed_child_comes_back_on_its_port(supervisor: Supervisor, specs: Specs) -> None:
    [before] = await supervisor.start(specs("draft-0", restart=Restart(backoff_s=0.01)))
    child = supervisor.children["draft-0"]
    await child.kill()
    assert child.state is ChildState.RESTARTING
    await until(lambda: child.state is ChildState.READY)
    assert child.ready is not None
    assert child.ready.address == before.address
    assert child.pid == child.ready.pid != before.pid
    assert child.restarts == 1


async def test_a_killed_child_stays_down_when_it_may_not_restart(supervisor: Supervisor, specs: Specs) -> None:
    await supervisor.start(specs("draft-0"))
    await supervisor.children["draft-0"].kill()
    assert supervisor.children["draft-0"].state is ChildState.FAILED


async def test_restarts_are_bounded(tmp_path: Path, specs: Specs) -> None:
    seen: list[tuple[str, ChildState, str]] = []
    supervisor = Supervisor(tmp_path, observe=lambda *change: seen.append(change))
    await supervisor.start(specs("crash", "crash", restart=Restart(limit=3, backoff_s=0.01)))
    await until(lambda: supervisor.children["crash"].state is ChildState.FAILED)
    assert supervisor.children["crash"].restarts == 3
    assert [state for _, state, _ in seen].count(ChildState.RESTARTING) == 3
    assert seen[-1] == ("crash", ChildState.FAILED, "exit code 3")
    await supervisor.stop()


async def test_a_retryable_start_failure_is_retried(tmp_path: Path, specs: Specs, note: Path) -> None:
    seen: list[tuple[str, ChildState, str]] = []
    supervisor = Supervisor(tmp_path, observe=lambda *change: seen.append(change))
    await supervisor.start(specs("router", "busy", restart=Restart(backoff_s=0.01)))
    assert seen[1] == ("router", ChildState.RESTARTING, "Ray did not start")
    assert supervisor.children["router"].restarts == 1
    await supervisor.stop()


async def test_a_start_is_not_retried_if_restarts_are_disabled(supervisor: Supervisor, specs: Specs) -> None:
    with pytest.raises(StartFailed, match="exit code 75"):
        await supervisor.start(specs("router", "busy"))


async def test_warnings_are_passed_on(tmp_path: Path, specs: Specs) -> None:
    seen: list[tuple[str, ChildState, str]] = []
    supervisor = Supervisor(tmp_path, observe=lambda *change: seen.append(change))
    await supervisor.start(specs("draft-0", "warning"))
    await supervisor.stop()
    assert [detail for _, state, detail in seen if state is ChildState.STARTING] == ["", "slow"]


def test_backoff_doubles_up_to_a_limit() -> None:
    restart = Restart(backoff_s=0.5, backoff_max_s=3.0)
    assert [restart.pause_s(row) for row in range(5)] == [0.5, 1.0, 2.0, 3.0, 3.0]


async def test_stopping_goes_stage_by_stage(supervisor: Supervisor, specs: Specs, note: Path) -> None:
    await supervisor.start(specs("verifier-0", stage=2), specs("draft-0", stage=1), specs("router", stage=0))
    await supervisor.stop()
    assert _words(note) == ["router", "draft-0", "verifier-0"]
    assert {child.state for child in supervisor.children.values()} == {ChildState.STOPPED}


async def test_a_child_that_ignores_sigterm_is_killed_after_the_grace(tmp_path: Path, specs: Specs) -> None:
    supervisor = Supervisor(tmp_path, grace_s=0.2)
    [ready] = await supervisor.start(specs("stubborn", "stubborn"))
    await bounded(supervisor.stop())
    assert not psutil.pid_exists(ready.pid)


async def test_stopping_interrupts_a_restart(tmp_path: Path, specs: Specs) -> None:
    supervisor = Supervisor(tmp_path)
    await supervisor.start(specs("draft-0", restart=Restart(backoff_s=FOREVER_S, backoff_max_s=FOREVER_S)))
    await supervisor.children["draft-0"].kill()
    await bounded(supervisor.stop())


@pytest.mark.parametrize("hard", [False, True])
async def test_descendants_are_killed_with_the_child(tmp_path: Path, specs: Specs, note: Path, hard: bool) -> None:
    supervisor = Supervisor(tmp_path, grace_s=0.5)
    await supervisor.start(specs("parent", "grandchild"))
    grandchild = int(_words(note)[0])
    if hard:
        supervisor.kill_now()
    await supervisor.stop()
    until_exited([grandchild])


PARENT = """
import asyncio, sys
from pathlib import Path
from paceline.local.child import ProcessSpec
from paceline.local.supervisor import Supervisor
async def main():
    specs = [ProcessSpec(n, ("-S", sys.argv[1], "stubborn", sys.argv[2], n)) for n in "ab"]
    for ready in await Supervisor(Path(sys.argv[3])).start(*specs):
        print(ready.pid)
    print("done", flush=True)
    await asyncio.sleep(float(sys.argv[4]))
asyncio.run(main())
"""


def test_sigkill_of_the_supervisor_leaves_no_child(tmp_path: Path, specs: Specs, note: Path) -> None:
    script = specs("unused").arguments[1]
    command = [sys.executable, "-c", PARENT, script, str(note), str(tmp_path), str(FOREVER_S)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as parent:
        assert parent.stdout is not None
        pids = [int(line) for line in iter(parent.stdout.readline, "done\n")]
        assert len(pids) == 2
        assert all(psutil.pid_exists(pid) for pid in pids)
        parent.send_signal(signal.SIGKILL)
    until_exited(pids)


def _words(path: Path) -> list[str]:
    return path.read_text().split()


async def test_the_event_loop_stays_free_while_a_child_loads(supervisor: Supervisor, specs: Specs, note: Path) -> None:
    starting = asyncio.create_task(supervisor.start(specs("a", "loading")))
    for _ in range(10):
        await asyncio.sleep(0.005)
    assert not starting.done()
    await asyncio.to_thread(note.touch)  # reached only if the loop is not blocked
    await bounded(starting)
