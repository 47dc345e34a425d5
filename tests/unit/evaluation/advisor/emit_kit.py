"""Recommendations to emit, and a real shell that reads the result."""

import json
import os
import shlex
import shutil
import subprocess
from pathlib import Path
from typing import get_args

from paceline.evaluation.advisor.advice import DrafterOption, Method, Recommendation, Target
from paceline.evaluation.advisor.emit import Emitted, emit

K = 3
METHODS: tuple[Method, ...] = get_args(Method)
CHECKPOINTS = ("dspark", "dflash", "eagle3")
TARGET = Target("owner/large@v2", "owner/large")
DRAFT = "owner/small@v1"
AWKWARD = "-a 'b' \"c\" $(d) `e` #f: \\\ng\rh\x85i\u2028j é"

_PRINT_COMMANDS = 'PATH=/nonexistent; command_not_found_handle() { printf "%s\\0" "$@"; }\n'


def candidate_of(method: Method | None, folder: Path, draft: str = DRAFT) -> DrafterOption | None:
    """A checkpoint has only the configuration that selects its drafter."""
    if method is None:
        return None
    if method not in CHECKPOINTS:
        return DrafterOption(method, method, draft if method == "model" else "")
    (folder / method).mkdir(parents=True, exist_ok=True)
    (folder / method / "config.json").write_text(json.dumps({"speculators_model_type": method}))
    return DrafterOption(method, method, str(folder / method))


def emitted(system: str, candidate: DrafterOption | None, target: Target = TARGET, k: int = K) -> Emitted:
    action = "speculate" if candidate else "do not speculate"
    return emit(system, target, Recommendation(action, 1, "It is best.", (), candidate, num_draft_tokens=k))


def shell_words(script: str) -> list[str]:
    """Return the words of all commands that bash would run. It finds no program, so it runs none."""
    command = [shutil.which("bash") or "bash", "-c", _PRINT_COMMANDS + script]
    result = subprocess.run(command, capture_output=True, check=True, env={}, stdin=subprocess.DEVNULL)
    assert not result.stderr
    return os.fsdecode(result.stdout).split("\0")[:-1]


def noted_commands(text: str) -> list[list[str]]:
    """Return the commands that the comments tell the user to run."""
    return [shlex.split(line[1:]) for line in text.splitlines() if line.startswith("#   ")]
