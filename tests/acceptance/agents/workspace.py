"""A new home folder and Git project for an agent, which inherits none of the caller's environment."""

import asyncio
import os
import subprocess
import uuid
from contextlib import suppress
from pathlib import Path

import psutil

from tests.acceptance.agents.guide import Configuration
from tests.acceptance.agents.isolation import require_only_loopback
from tests.acceptance.agents.programs import NODE_BIN, SOURCE_FILE, Agent
from tests.e2e.programs import MARKER_VARIABLE, marked_processes

SOURCE = "def total(times):\n    return sum(times) + 1\n"
_GIT_CONFIG = "[user]\nname = Test\nemail = test@example.com\n"


class Workspace:
    def __init__(self, folder: Path, agent: Agent, configuration: Configuration) -> None:
        self._agent = agent
        self._marker = uuid.uuid4().hex
        self.log = folder / "agent.log"
        self.project = folder / "project"
        self.source = self.project / SOURCE_FILE
        home = folder / "home"
        # Codex does not install its helper programs in a home folder that is inside TMPDIR.
        temporary = folder / "tmp"
        for subfolder in (self.project, home, temporary):
            subfolder.mkdir(parents=True)
        for path, text in {".gitconfig": _GIT_CONFIG, **agent.files, **configuration.files}.items():
            (home / path).parent.mkdir(parents=True, exist_ok=True)
            (home / path).write_text(text)
        self._environment = {
            **{name: value.replace("~", str(home)) for name, value in agent.environment.items()},
            **configuration.environment,
            "HOME": str(home),
            "TMPDIR": str(temporary),
            "PATH": f"{NODE_BIN}:{os.defpath}",
            MARKER_VARIABLE: self._marker,
        }
        self.source.write_text(SOURCE)
        for arguments in (("init",), ("add", "."), ("commit", "--message=Add the lap times")):
            command = ("git", *arguments)
            subprocess.run(command, cwd=self.project, env=self._environment, capture_output=True, check=True)

    async def run(self, task: str, deadline_s: float, *, resume: bool = False) -> str:
        """Give the agent a task. Return why its process failed, or an empty string."""
        require_only_loopback()
        with self.log.open("ab") as log:
            process = await asyncio.create_subprocess_exec(
                *self._agent.command(task, resume=resume),
                cwd=self.project,
                env=self._environment,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        try:
            async with asyncio.timeout(deadline_s):
                exit_code = await process.wait()
        except TimeoutError:
            return f"timed out after {deadline_s:g} s"
        finally:
            self._kill_processes()
            await process.wait()
        return f"exit code {exit_code}" if exit_code else ""

    def output(self) -> str:
        return self.log.read_text(errors="replace")

    def _kill_processes(self) -> None:
        """Agents detach some of their children, so killing the process group is not enough."""
        for process in marked_processes(self._marker):
            with suppress(psutil.NoSuchProcess):
                process.kill()
