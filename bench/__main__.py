"""``python -m bench NAME [OPTIONS]`` starts one run, and ``python -m bench all [OPTIONS]`` every self-contained one."""

import difflib
import os
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence

from bench.catalogue import GROUPS, RUNS, Run
from bench.lib.missed_goals import missed_goals

USAGE = """\
Usage: python -m bench NAME [--quick] [--check] [--report] [--help]
       python -m bench all [--quick] [--check] [--report]

Without arguments, this also lists the goals that the reports in bench/results missed.
A missed goal is printed as MISSED. --check fails only on a broken condition, or beyond a limit of bench/limits.yaml.
--quick runs every case with fewer samples. `all` skips the runs marked *, which need `make bench NAME=...`."""


def listing() -> str:
    lines = [USAGE]
    for title, group in GROUPS.items():
        lines.append(f"\n{title}:")
        for name, run in group.items():
            lines.append(f"  {name:16} {run.summary}" + (" *" if run.needs_make else ""))
    return "\n".join(lines)


def command(run: Run, options: Sequence[str]) -> list[str]:
    return [sys.executable, "-m", run.module, *options]


def run_all(runs: Mapping[str, Run], options: Sequence[str]) -> int:
    """Start each run in turn, continuing after failures, and print a summary. Returns the exit code."""
    summary = []
    num_failed = 0
    for number, (name, run) in enumerate(runs.items(), 1):
        print(f"\n== {name} ({number} of {len(runs)})", flush=True)
        started = time.monotonic()
        failed = subprocess.run(command(run, options), check=False).returncode != 0
        num_failed += failed
        summary.append(f"{name:16} {'FAILED' if failed else 'ok':6} {(time.monotonic() - started) / 60:5.1f} min")
    print("", *summary, sep="\n")
    return 1 if num_failed else 0


def main(arguments: Sequence[str]) -> int:
    if not arguments or arguments[0] in ("-h", "--help"):
        print(listing())
        if not arguments:
            print("\nGoals that the stored reports missed:", *missed_goals(), sep="\n")
        return 0
    name, *options = arguments
    if name == "all":
        if set(options) - {"--quick", "--check", "--report"}:
            print(USAGE, file=sys.stderr)
            return 2
        return run_all({name: run for name, run in RUNS.items() if not run.needs_make}, options)
    if name not in RUNS:
        hint = "".join(f" Did you mean {match!r}?" for match in difflib.get_close_matches(name, RUNS, n=1))
        print(f"Unknown benchmark {name!r}.{hint} `python -m bench` lists them.", file=sys.stderr)
        return 2
    # The run replaces this process, so that it receives signals and its subprocesses can import its main module.
    return os.execv(sys.executable, command(RUNS[name], options))  # noqa: S606


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
