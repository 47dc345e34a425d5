"""``paceline up`` under a service manager, with scripted services: lost files, lost output and repeated signals."""

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys

import psutil
import pytest
from paceline.cli.serving.stop_signals import demands_kill
from paceline.local.child import ChildState, Restart
from paceline.local.cluster import ClusterSpec, LocalCluster
from paceline.local.run_folder import RunFolder
from paceline.local.spec import Configurations

from tests.support.waiting import FOREVER_S, PATIENCE_S, bounded, until, until_blocking, until_exited
from tests.unit.cli.cli_scripted import service_commands
from tests.unit.cli.test_cli_up import DRIVER, READY, up


def scripted(tmp_path, **fields):
    return ClusterSpec(model="fake", commands=service_commands(tmp_path), restart=Restart(backoff_s=0.001), **fields)


def settings_files(folder):
    return {path: (path.read_text(), path.stat().st_mode) for path in folder.iterdir() if path.suffix != ".log"}


@pytest.mark.parametrize(("name", "whole_folder"), [("verifier-0", True), ("router", True), ("draft-0", False)])
async def test_a_process_restarts_after_its_files_were_deleted(tmp_path, name, whole_folder):
    async with LocalCluster(scripted(tmp_path, api_keys=("key",))) as cluster:
        files = settings_files(cluster.log_dir)
        for path in files:
            path.unlink()
        if whole_folder:
            shutil.rmtree(cluster.log_dir)
        await cluster.kill(name)
        await until(lambda: cluster.processes[name].state is not ChildState.RESTARTING)
        assert cluster.processes[name].state is ChildState.READY
        assert settings_files(cluster.log_dir) == files


async def test_an_impossible_launch_is_a_failure_with_its_cause(tmp_path):
    async with LocalCluster(scripted(tmp_path, log_dir=tmp_path / "logs")) as cluster:
        shutil.rmtree(cluster.log_dir)
        cluster.log_dir.touch()
        await cluster.kill("verifier-0")
        assert "File exists" in await bounded(cluster.failed())


def test_secrets_are_not_written_through_a_link_in_the_folders_place(tmp_path):
    folder = RunFolder(None)
    folder.create()
    folder.add("token", "secret")
    folder.close(keep=False)
    folder.path.symlink_to(tmp_path)
    try:
        with pytest.raises(PermissionError):
            folder.write_missing()
    finally:
        folder.path.unlink()
    assert not (tmp_path / "token").exists()


async def test_nothing_restarts_once_shutdown_has_begun(tmp_path):
    spec = scripted(tmp_path, settings=("router.default_drafter=stubborn",), stop_grace_s=FOREVER_S)
    states = []
    async with LocalCluster(spec, observe=lambda _name, state, _detail: states.append(state)) as cluster:
        stopping = asyncio.create_task(cluster.stop())
        await until(lambda: cluster.is_stopping)
        for name in ("verifier-0", "draft-0", "router"):
            pid = cluster.processes[name].pid
            os.kill(pid, signal.SIGKILL)
            await until(lambda name=name, pid=pid: cluster.processes[name].pid != pid)
        await stopping
    assert ChildState.RESTARTING not in states


def test_requests_get_the_documented_time_to_finish():
    assert Configurations(ClusterSpec()).router.drain_timeout_s == 20


@pytest.mark.parametrize(
    ("first", "later", "elapsed_s", "kills"),
    [
        (signal.SIGTERM, signal.SIGTERM, 0.01, False),
        (signal.SIGHUP, signal.SIGTERM, 0.01, False),
        (signal.SIGINT, signal.SIGHUP, 10, False),
        (signal.SIGINT, signal.SIGINT, 0.2, True),
        (signal.SIGTERM, signal.SIGTERM, 10, True),
    ],
)
def test_only_a_deliberate_second_signal_kills(first, later, elapsed_s, kills):
    assert demands_kill(first, later, elapsed_s) == kills


def test_a_hangup_stops_it_although_its_output_is_gone(tmp_path):
    with up(tmp_path) as (process, _):
        while "ready after" not in (line := process.stderr.readline()) or "Ctrl-C" not in line:
            assert line
        process.stderr.close()
        process.send_signal(signal.SIGHUP)
        assert process.wait(PATIENCE_S) == 0


def test_sigterm_to_every_process_during_the_start_is_no_failure(tmp_path):
    loading = dict.fromkeys(("verifier", "draft"), ("-S", "-c", "import signal; signal.pause()"))
    command = [sys.executable, "-c", DRIVER, json.dumps(loading), str(tmp_path)]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        parent = psutil.Process(process.pid)
        until_blocking(lambda: (tmp_path / "draft-0.log").exists() and len(parent.children()) == 2, "the workers")
        children = parent.children()
        parent.suspend()  # so that it learns of everything at once
        for member in (*children, parent):
            member.terminate()
        until_exited(child.pid for child in children)
        parent.resume()
        _, printed = process.communicate(timeout=PATIENCE_S)
    assert process.returncode == 130, printed


def test_as_the_first_process_it_reaps_orphans_and_obeys_sigterm(tmp_path):
    container = ["unshare", "--map-root-user", "--pid", "--kill-child", "--mount-proc"]
    if not shutil.which("unshare") or subprocess.run([*container, "true"], check=False).returncode:
        pytest.skip("needs PID namespaces")
    with_orphan = f"import os; os.system('sleep {FOREVER_S} &')\n{DRIVER}"
    command = [*container, sys.executable, "-c", with_orphan, json.dumps(service_commands(tmp_path)), str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert READY.fullmatch(process.stdout.readline())
            (first,) = psutil.Process(process.pid).children()
            orphan = next(child for child in first.children() if child.name() == "sleep")
            orphan.kill()
            until_blocking(lambda: not psutil.pid_exists(orphan.pid), "the orphan to be reaped")
            first.terminate()
            assert process.wait(PATIENCE_S) == 0
        finally:
            process.kill()
