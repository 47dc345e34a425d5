"""The agent programs that `make clients` installs, and how to run each without a terminal, telemetry or updates."""

import json
import platform
from collections.abc import Mapping
from dataclasses import dataclass, field
from importlib.metadata import distributions
from pathlib import Path

TOOLS = Path(__file__).parents[3] / ".tools"
NODE_BIN = TOOLS / "node" / "bin"
NODE_MODULES = TOOLS / "agents" / "node_modules"
AIDER_VENV = TOOLS / "agents" / "aider"
SOURCE_FILE = "laps.py"
"""The only file of the project that the agents work on."""
_ARCHITECTURE = "arm64" if platform.machine() == "aarch64" else "x64"


@dataclass(frozen=True, slots=True)
class Agent:
    name: str
    title: str
    """Its section in the guide."""
    package: str
    program: Path
    arguments: tuple[str, ...]
    """The task follows them."""
    idle_settings: tuple[str, ...]
    """The guide's settings that limit how long the server may be silent."""
    idle_units_per_s: int = 1000
    resume_arguments: tuple[str, ...] = ()
    """They continue the last conversation. Agents without them are not run on a real model."""
    environment: Mapping[str, str] = field(default_factory=dict)
    real_model_environment: Mapping[str, str] = field(default_factory=dict)
    files: Mapping[str, str] = field(default_factory=dict)
    """Contents by path in the home folder, in addition to the guide's."""

    def command(self, task: str, *, resume: bool = False) -> list[str]:
        return [str(self.program), *self.arguments, task, *(self.resume_arguments if resume else ())]

    def version(self) -> str:
        """Return the installed version, without starting the program."""
        if self.program.is_relative_to(NODE_MODULES):
            return json.loads((NODE_MODULES / self.package / "package.json").read_text())["version"]
        folders = [str(folder) for folder in AIDER_VENV.glob("lib/python*/site-packages")]
        return next(iter(distributions(name=self.package, path=folders))).version


CODEX = Agent(
    name="codex",
    title="Codex",
    package="@openai/codex",
    program=NODE_MODULES / ".bin" / "codex",
    arguments=(
        "exec",
        "--strict-config",
        "--sandbox=workspace-write",
        "--config=analytics.enabled=false",
        "--config=feedback.enabled=false",
        "--config=check_for_update_on_startup=false",
    ),
    idle_settings=("stream_idle_timeout_ms",),
)
OPENCODE = Agent(
    name="opencode",
    title="OpenCode",
    package="opencode-ai",
    # The package's own launcher needs its install script, which would start the program outside the namespace.
    program=NODE_MODULES / f"opencode-linux-{_ARCHITECTURE}" / "bin" / "opencode",
    arguments=("run",),
    idle_settings=("headerTimeout", "chunkTimeout"),
    resume_arguments=("--continue",),
    environment={
        "OPENCODE_DISABLE_AUTOUPDATE": "1",
        "OPENCODE_DISABLE_LSP_DOWNLOAD": "1",
        "OPENCODE_DISABLE_MODELS_FETCH": "1",
    },
    # A real model must not run commands on this machine, and a subagent's prefill would outlast the turn.
    real_model_environment={"OPENCODE_PERMISSION": json.dumps({"bash": "deny", "task": "deny"})},
)
QWEN_CODE = Agent(
    name="qwen-code",
    title="Qwen Code",
    package="@qwen-code/qwen-code",
    program=NODE_MODULES / ".bin" / "qwen",
    # Without a terminal, it offers only the tools that need no approval.
    arguments=("--approval-mode=yolo",),
    idle_settings=("timeout", "streamIdleTimeoutMs"),
    environment={
        "QWEN_USAGE_STATISTICS_ENABLED": "0",
        "QWEN_TELEMETRY_ENABLED": "0",
        "QWEN_CODE_SYSTEM_SETTINGS_PATH": "~/qwen-system.json",
    },
    files={"qwen-system.json": json.dumps({"general": {"enableAutoUpdate": False}})},
)
AIDER = Agent(
    name="aider",
    title="Aider",
    package="aider-chat",
    program=AIDER_VENV / "bin" / "aider",
    arguments=(
        "--no-analytics",
        "--no-check-update",
        "--no-show-release-notes",
        "--yes-always",
        f"--file={SOURCE_FILE}",
        "--message",
    ),
    idle_settings=("timeout",),
    idle_units_per_s=1,
    resume_arguments=("--restore-chat-history",),
    environment={"LITELLM_LOCAL_MODEL_COST_MAP": "True"},  # it would otherwise download the list
)
AGENTS = {agent.name: agent for agent in (CODEX, OPENCODE, QWEN_CODE, AIDER)}
