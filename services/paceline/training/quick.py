"""The data for ``paceline train --quick``: the bundled model-written prompts, and a capture of their completions.

Both are kept in the run folder, so that the same command resumes after an interruption.
"""

import subprocess
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from paceline.common.files.outputs import check_output
from paceline.common.runtime.programs.command import EXIT_INTERRUPTED, Progress
from paceline.common.runtime.programs.interpreter import module_command
from paceline.common.types.errors import PacelineError, Unavailable
from paceline.training.prompts import DOMAINS, PROMPTS_FOLDER, write_prompts

CACHE_FOLDER = "cache"


@dataclass(frozen=True, slots=True)
class QuickSettings:
    """On two cores, the defaults spend a third of the time each on completions, hidden states and training."""

    prompts: int = 240  # per domain
    max_tokens: int = 112  # per completion
    minutes: float = 13.0  # of training


class Interrupted(PacelineError):
    """The capture was stopped with Ctrl-C and can be resumed."""


def prepare_cache(
    out: Path,
    model: str,
    threads: int | None,
    log: Progress,
    *,
    settings: QuickSettings = QuickSettings(),
    run: Callable[[Sequence[str]], int] = subprocess.call,
) -> Path:
    """Capture whatever the run's target cache still lacks, and return its folder. Raises Unavailable or Interrupted."""
    check_output("--out", out / "prompts", PROMPTS_FOLDER)
    paths = [write_prompts(out / "prompts", domain, settings.prompts, 0) for domain in DOMAINS]
    log(f"capturing the target's completions and hidden states for {settings.prompts * len(paths)} prompts")
    cache = out / CACHE_FOLDER
    command = module_command("paceline.training.capture", "--model", model, "--out", str(cache))
    command += ["--prompts", *map(str, paths), "--max-tokens", str(settings.max_tokens), "--temperature", "0"]
    if threads is not None:
        command += ["--threads", str(threads)]
    try:
        exit_code = run(command)
    except KeyboardInterrupt:  # the child received it too, and has been waited for
        exit_code = EXIT_INTERRUPTED
    if exit_code == EXIT_INTERRUPTED:
        raise Interrupted("interrupted; run the same command to resume")
    if exit_code:
        raise Unavailable(f"the capture failed with exit code {exit_code}")
    return cache
