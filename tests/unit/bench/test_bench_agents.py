"""``make agents`` reads the guide's configurations, isolates the agents, and notices what goes wrong."""

import asyncio
import json
import tomllib
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import httpx
import psutil
import pytest
import yaml
from starlette.responses import StreamingResponse

from tests.acceptance.agents import guide, scenarios
from tests.acceptance.agents.programs import AGENTS, CODEX, OPENCODE
from tests.acceptance.agents.real_model import TASKS, Turn, is_solved
from tests.acceptance.agents.recorder import Exchange, listening, recording
from tests.acceptance.agents.reuse import Reuse, measure_reuse
from tests.acceptance.agents.workspace import SOURCE, Workspace
from tests.support.waiting import PATIENCE_S, until
from tests.unit.documentation.pages import ROOT

PARSERS = {".json": json.loads, ".toml": tomllib.loads, ".yml": yaml.safe_load}


@pytest.mark.parametrize("agent", AGENTS.values(), ids=AGENTS)
def test_the_guide_has_a_configuration_whose_idle_limits_can_be_lowered(agent):
    documented = guide.configuration(agent.title, "some-model")
    lowered = documented.with_numbers(dict.fromkeys(agent.idle_settings, 1234))
    text = str([PARSERS[Path(path).suffix](content) for path, content in lowered.files.items()])
    assert "some-model" in text
    assert guide.MODEL not in text
    assert f"127.0.0.1:{guide.PORT}/v1" in text + str(lowered.environment)
    assert text.count("1234") == len(agent.idle_settings)


def test_a_setting_that_the_guide_lacks_is_an_error():
    with pytest.raises(ValueError, match="expected one setting patience, got 0"):
        guide.configuration(CODEX.title, "model").with_numbers({"patience": 1})


def test_every_agent_is_pinned_and_known_to_make():
    folder = ROOT / "tests" / "acceptance" / "agents"
    pins = json.loads((folder / "package.json").read_text())["dependencies"]
    pins |= dict(line.split("==") for line in (folder / "requirements.txt").read_text().splitlines())
    assert set(pins) == {agent.package for agent in AGENTS.values()}
    assert all(version.replace(".", "").isdigit() for version in pins.values())
    assert f"\nAGENTS := {' '.join(AGENTS)}\n" in (ROOT / "Makefile").read_text()


def shell_workspace(folder, monkeypatch, interfaces=("lo",)):
    """Return a workspace whose agent is a shell, which runs its task as a command."""
    monkeypatch.setattr(psutil, "net_if_stats", lambda: dict.fromkeys(interfaces, SimpleNamespace(isup=True)))
    shell = replace(CODEX, program=Path("/bin/sh"), arguments=("-c",))
    return Workspace(folder, shell, guide.configuration(CODEX.title, "model"))


async def test_an_agent_gets_only_its_own_environment(tmp_path, monkeypatch):
    monkeypatch.setenv("SECRET", "key")
    workspace = shell_workspace(tmp_path, monkeypatch)
    assert await workspace.run("env; cat ~/.codex/config.toml", PATIENCE_S) == ""
    assert "SECRET" not in workspace.output()
    assert "PACELINE_API_KEY=none" in workspace.output()
    assert 'model = "model"' in workspace.output()


async def test_no_agent_starts_beside_another_network_interface(tmp_path, monkeypatch):
    workspace = shell_workspace(tmp_path, monkeypatch, ("lo", "eth0"))
    with pytest.raises(RuntimeError, match="eth0"):
        await workspace.run("true", PATIENCE_S)
    assert not workspace.log.exists()


@pytest.mark.parametrize(
    ("task", "deadline_s", "error"),
    [("exit 3", PATIENCE_S, "exit code 3"), ("sleep 900", 0.1, "timed out after 0.1 s")],
)
async def test_a_crash_or_timeout_is_reported(tmp_path, monkeypatch, task, deadline_s, error):
    assert await shell_workspace(tmp_path, monkeypatch).run(task, deadline_s) == error


@pytest.mark.parametrize(("event", "hung_up"), [(b": keep-alive\n\n", True), (b"data: [DONE]\n\n", False)])
async def test_a_disconnection_is_passed_on_and_counts_only_before_the_last_event(event, hung_up):
    closed = asyncio.Event()

    async def endless():
        try:
            yield event
            await asyncio.Event().wait()
        finally:
            closed.set()

    async with listening(StreamingResponse(endless())) as upstream, recording(upstream, 0) as proxy:
        async with (
            httpx.AsyncClient(trust_env=False) as http,
            http.stream("POST", proxy.url, content=b"{}") as response,
        ):
            assert await anext(response.aiter_raw()) == event
        await until(closed.is_set)
    assert [(exchange.request, exchange.hung_up) for exchange in proxy.exchanges] == [(b"{}", hung_up)]


def test_the_scripted_model_goes_on_only_after_the_expected_result():
    scenario = scenarios.edit(OPENCODE, Path("laps.py"))
    tools = '<|im_start|>tools\n[{"function": {"name": "read"}}, {"function": {"name": "edit"}}]<|im_end|>\n'
    assert '"name": "read"' in scenario.say(tools)
    assert '"name": "edit"' in scenario.say(f"{tools}<|im_start|>tool\n{SOURCE}<|im_end|>\n")
    failed = f"{tools}<|im_start|>tool\nNo such file<|im_end|>\n"
    assert "<tool_call>" not in scenario.say(failed)
    assert "No such file" in scenario.unexpected_result(failed)


def exchange_with(prompt, cached):
    usage = {"prompt_tokens": len(prompt), "completion_tokens": 1, "prompt_tokens_details": {"cached_tokens": cached}}
    events = ({"prompt_token_ids": prompt}, {"usage": usage})
    return Exchange("/", b"", response="".join(f"data: {json.dumps(event)}\n\n" for event in events).encode())


def test_the_unchanged_prefix_is_the_longest_shared_with_any_earlier_prompt():
    earlier = [exchange_with([1, 2, 3], 0), exchange_with([1, 9], 0)]
    turn = [exchange_with([1, 2, 4, 5], 2), Exchange("/", b""), exchange_with([1, 2, 4, 5, 6], 3)]
    assert measure_reuse(turn, earlier) == [Reuse(4, 2, 2, 1), Reuse(5, 4, 3, 1)]


@pytest.mark.parametrize(
    ("counts", "is_cached"),
    [
        ([(100, 95), (100, 100)], True),
        ([(100, 94), (100, 100)], False),
        ([(100, 200), (100, 80)], False),
        ([(0, 0)], False),
        ([], False),
    ],
)
def test_the_bar_applies_to_the_first_request_and_the_whole_turn(counts, is_cached):
    requests = [Reuse(300, unchanged, cached, 1) for unchanged, cached in counts]
    assert Turn("turn 2", 1.0, "", is_solved=True, requests=requests).is_cached == is_cached


@pytest.mark.parametrize(("text", "solved"), [(scenarios.FIXED_SOURCE, True), (SOURCE, False), ("def (", False)])
def test_a_task_is_solved_only_if_its_test_passes(tmp_path, text, solved):
    source = tmp_path / "laps.py"
    source.write_text(text)
    assert is_solved(TASKS[0], source) == solved
