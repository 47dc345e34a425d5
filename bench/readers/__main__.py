"""Robustness and scaling of the readers of YAML, prompts and traffic traces.

Bars:
  - No seeded mutation of a valid file causes a traceback, a hang, or a message with control characters.
  - With 1.5 GB of address space, a command refuses input past a documented limit within 2 s, including its start-up.
  - Ten times the prompts take at most 12 times the CPU time to read, and at most 1.05 times the peak memory.
"""

import json
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

from bench.lib import stats
from bench.lib.arguments import SampleSize, base_parser
from bench.lib.progress import progress
from bench.lib.report import benchmark_run
from bench.readers.fuzz import SAMPLES, fuzz
from bench.readers.limits import CASES, refusal_seconds, write_repeated

MAX_REFUSAL_S = 2.0
MAX_TIME_RATIO = 12.0
MAX_MEMORY_RATIO = 1.05
REPEATS = 3
NUM_INPUTS = SampleSize(100_000, quick=5_000)
NUM_PROMPTS = SampleSize(100_000, quick=20_000)
_TEXT = "Question %d: why do the tides turn twice a day, and why is their range so much larger on some coasts?"
_LAYOUTS = {  # the file's suffix, its start, a record and its end
    "JSON Lines": (".jsonl", "", f'{{"messages": [{{"role": "user", "content": "{_TEXT}"}}]}}\n', ""),
    "a JSON array": (".json", "[", f'{{"instruction": "{_TEXT}", "output": "The moon."}},', '"Last?"]'),
    "CSV": (".csv", "category,prompt\n", f'sea,"{_TEXT}"\n', ""),
    "plain lines": (".txt", "", f"{_TEXT}\n", ""),
}


def check_fuzzing(num_inputs: int, folder: Path) -> bool:
    met = True
    for reader in SAMPLES:
        with progress(reader, num_inputs) as step:
            outcome = fuzz(reader, range(num_inputs), folder, step)
        print(
            f"{reader}: {num_inputs:,} inputs, {outcome.accepted:,} read, {outcome.refused:,} refused, "
            f"the slowest in {outcome.slowest_s:.2f} s"
        )
        for seed, failure in outcome.failures[:10]:
            print(f"  seed {seed}: {failure}")
        met &= stats.at_most(f"failures of the {reader} reader", len(outcome.failures), 0)
    return met


def check_limits(folder: Path) -> bool:
    met = True
    for case in CASES:
        met &= stats.at_most(f"seconds to refuse {case.name}", refusal_seconds(case, folder), MAX_REFUSAL_S)
    return met


def _read_in_new_process(path: Path, num_prompts: int) -> tuple[float, float]:
    command = [sys.executable, "-m", "bench.readers.streaming", str(path)]
    count, seconds, peak_mb = json.loads(subprocess.run(command, capture_output=True, check=True).stdout)
    assert count >= num_prompts, (path, count)
    return seconds, peak_mb


def check_scaling(num_prompts: int, folder: Path) -> bool:
    met = True
    for name, (suffix, head, record, tail) in _LAYOUTS.items():
        files = {count: folder / f"{count}{suffix}" for count in (num_prompts, 10 * num_prompts)}
        for count, path in files.items():
            write_repeated(path, head, record, count)
            with path.open("a", encoding="utf-8") as file:
                file.write(tail)
        pairs = [[_read_in_new_process(path, count) for count, path in files.items()] for _ in range(REPEATS)]
        (small_s, small_mb), (large_s, large_mb) = (
            map(statistics.median, zip(*runs, strict=True)) for runs in zip(*pairs, strict=True)
        )
        print(
            f"{name}: {num_prompts:,} prompts in {small_s:.2f} s and {small_mb:.1f} MB, "
            f"{10 * num_prompts:,} in {large_s:.2f} s and {large_mb:.1f} MB (medians of {REPEATS})"
        )
        met &= stats.at_most(f"time for ten times the prompts in {name}", large_s / small_s, MAX_TIME_RATIO)
        met &= stats.at_most(f"memory for ten times the prompts in {name}", large_mb / small_mb, MAX_MEMORY_RATIO)
    return met


def main() -> int:
    options = base_parser(__doc__)
    for flag, size, meaning in (
        ("--inputs", NUM_INPUTS, "per reader"),
        ("--prompts", NUM_PROMPTS, "in the small file"),
    ):
        options.add_argument(flag, type=int, default=size, help=f"{meaning} (default: %(default)s)")
    with benchmark_run(options) as arguments, tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        met = [check_fuzzing(arguments.inputs, folder), check_limits(folder), check_scaling(arguments.prompts, folder)]
    return 0 if all(met) or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
