"""Start-up of `paceline up` with default settings.

A start is timed from the command to the first token of a two-token prompt. Before a first start, the cache folder has
only compiled kernels and the download of the demo model, and the model's file has just been read. A later start has the
cache of the first, whose packed weights have just been read. Last comes one start with a 16 GB file of random weights
in the shapes of Qwen3-32B, which needs 35 GB of disk.

Bars:
  - The model's fingerprint is the same in all starts.
  - The target takes at most 1.1 times its file's size in the cache folder. The draft's share is reported beside it.
  - No start is silent for more than 5 s.
  - An idle verifier holds at most 600 MB beyond its weights, and that of the demo model at most 900 MB in all.
  - The large file starts in no more time per GB, and all processes together take at most 3 GB more than its size.
"""

import argparse
import shutil
import statistics
import sys
from collections.abc import Sequence
from pathlib import Path

from paceline.engine.loader import names, resolver
from paceline.engine.loader.checkpoint.model_files import weight_files
from paceline.engine.loader.footprint import file_bytes

from bench.engine.families.random_files import random_file
from bench.engine.families.shapes import LARGE
from bench.lib import stats
from bench.lib.arguments import SampleSize, base_parser
from bench.lib.idle_memory import MAX_BEYOND_WEIGHTS_MB, weight_bytes
from bench.lib.machine import ROOT
from bench.lib.progress import log_elapsed
from bench.lib.report import benchmark_run
from bench.native_peers.llama_cpp.gguf_files import converted
from bench.serving.start.starts import Installation, Start, installation

MAX_DISK_RATIO = 1.1
MAX_SILENCE_S = 5.0
MAX_DEMO_VERIFIER_MB = 900
MAX_EXTRA_MEMORY_GB = 3.0

Starts = dict[str, list[Start]]  # by kind of start


def measure_starts(side: Installation, model: resolver.LocalModel, options: Sequence[str], repeats: int) -> Starts:
    starts: Starts = {"first": [], "later": []}
    for _ in range(repeats):
        side.empty_cache()
        for kind, samples in starts.items():
            read_once([*weight_files(model.folder), *side.packed_weights()])
            samples.append(side.start(options))
            log_elapsed(f"{kind} start: {samples[-1]}")
    return starts


def read_once(files: Sequence[Path]) -> None:
    for path in files:
        with path.open("rb") as file, Path("/dev/null").open("wb") as nowhere:
            shutil.copyfileobj(file, nowhere)


def report_times(starts: Starts) -> list[bool]:
    for kind, samples in starts.items():
        seconds = stats.spread([start.seconds for start in samples])
        print(f"{kind} start after {seconds} s, CPU time {stats.spread([start.cpu_s for start in samples])} s")
    every = [start for samples in starts.values() for start in samples]
    return [
        stats.goal_at_most("longest silence in seconds", max(start.silence_s for start in every), MAX_SILENCE_S),
        stats.bars({"one fingerprint in all starts": len({start.fingerprint for start in every}) == 1}),
    ]


def report_sizes(side: Installation, model: resolver.LocalModel, later: Sequence[Start]) -> list[bool]:
    print(f"disk with the draft, as a multiple of the file: {side.disk_bytes() / file_bytes(model):.3g}")
    draft_bytes = side.draft_disk_bytes()
    print(f"disk of the draft in MB: {draft_bytes / 1e6:.0f}")
    disk_ratio = (side.disk_bytes() - draft_bytes) / file_bytes(model)
    met = [stats.at_most("disk of the target, as a multiple of the file", disk_ratio, MAX_DISK_RATIO)]
    verifier_mb = max(start.verifier_bytes for start in later) / 1e6
    if model.layers is None:
        beyond_mb = verifier_mb - weight_bytes(model.folder) / 1e6
        met.append(stats.at_most("MB of an idle verifier beyond its weights", beyond_mb, MAX_BEYOND_WEIGHTS_MB))
    if model.model_id == names.DEMO_MODEL_ID:
        met.append(stats.at_most("resident MB of an idle verifier", verifier_mb, MAX_DEMO_VERIFIER_MB))
    return met


def start_large_file(side: Installation, small_s_per_gb: float) -> list[bool]:
    path = random_file(LARGE)
    size_gb = path.stat().st_size / 1e9
    side.empty_cache()
    read_once([path])
    first = side.start(["--model", str(path)])
    print(f"large file: {size_gb:.1f} GB, first start after {first.seconds:.0f} s")
    time_ratio = first.seconds / size_gb / small_s_per_gb
    return [
        stats.goal_at_most("large file, time per GB as a multiple of the small one's", time_ratio, 1),
        stats.at_most("large file, peak GB beyond its size", first.peak_bytes / 1e9 - size_gb, MAX_EXTRA_MEMORY_GB),
        stats.goal_at_most("large file, longest silence in seconds", first.silence_s, MAX_SILENCE_S),
    ]


def run(arguments: argparse.Namespace) -> bool:
    """A quick run uses the demo model by default."""
    name = arguments.model or (names.DEMO if arguments.quick else converted("HuggingFaceTB/SmolLM3-3B", "Q4_K_M"))
    model = resolver.resolve(name)
    options = ["--model", name, *(["--draft-model", arguments.draft_model] if arguments.draft_model else [])]
    with installation(ROOT) as side:
        starts = measure_starts(side, model, options, arguments.repeats)
        met = report_times(starts) + report_sizes(side, model, starts["later"])
        if arguments.large:
            first_s = statistics.median(start.seconds for start in starts["first"])
            met += start_large_file(side, first_s / (file_bytes(model) / 1e9))
    return all(met)


def main() -> int:
    options = base_parser(__doc__)
    options.add_argument("--model", help="target model (default: SmolLM3-3B in Q4_K_M, or demo with --quick)")
    options.add_argument("--draft-model", help="draft model (default: the one that `up` chooses)")
    options.add_argument(
        "--large",
        action=argparse.BooleanOptionalAction,
        default=SampleSize(full=True, quick=False),
        help="also start with the 16 GB file (default: %(default)s)",
    )
    options.add_argument(
        "--repeats",
        type=int,
        default=SampleSize(5, quick=1),
        help="starts of each kind (default: %(default)s)",
    )
    with benchmark_run(options) as arguments:
        if arguments.repeats < 1:
            options.error("--repeats must be at least 1")
        met = run(arguments)
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
