"""Start-up of `paceline up` with default settings, paired with release 0.3.0.

A start is timed from the command to the first token of a two-token prompt. Before a first start, the cache folder has
only compiled kernels and the download of the demo model, and the model's file has just been read. A later start has the
cache of the first, whose packed weights have just been read. The checkouts take turns, and the starts of a pair are
adjacent. Then both serve at once, and take turns decoding without drafts. Last, this checkout starts once with a 16 GB
file of random weights in the shapes of Qwen3-32B, which needs 35 GB of disk.

Bars:
  - A first start takes at most 0.25 of the baseline's time, and a later one at most 0.6.
  - The model's fingerprint is the baseline's, and decoding is no slower.
  - The target takes at most 1.1 times its file's size in the cache folder. The draft's share is reported beside it.
  - No start is silent for more than 5 s.
  - An idle verifier holds at most 600 MB beyond its weights, and that of the demo model at most 900 MB in all.
  - The large file starts in no more time per GB, and all processes together take at most 3 GB more than its size.
"""

from __future__ import annotations

import argparse
import shutil
import statistics
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path

from paceline.engine.loader import resolver
from paceline.engine.loader.checkpoint.model_files import weight_files
from paceline.engine.loader.footprint import file_bytes
from paceline_client import Client, Speculation

from bench.engine.families.random_files import random_file
from bench.engine.families.shapes import LARGE
from bench.lib import stats
from bench.lib.arguments import SampleSize, base_parser
from bench.lib.checkout import BASELINE, RELEASE_0_3, THIS, add_against_option, checkouts_to_compare, release_checkout
from bench.lib.idle_memory import MAX_BEYOND_WEIGHTS_MB, weight_bytes
from bench.lib.progress import log_elapsed
from bench.lib.report import benchmark_run
from bench.native_peers.llama_cpp.gguf_files import converted
from bench.serving.start.starts import Installation, Start, installation

MAX_TIME_RATIOS = {"first": 0.25, "later": 0.6}
MAX_DISK_RATIO = 1.1
MAX_SILENCE_S = 5.0
MAX_DEMO_VERIFIER_MB = 900
MAX_EXTRA_MEMORY_GB = 3.0
DECODING_PAIRS = 20
DECODED_TOKENS = 24
PLAIN = Speculation(mode="off")

Starts = dict[str, dict[str, list[Start]]]  # by kind of start, and by checkout


def measure_starts(
    sides: Mapping[str, Installation], model: resolver.LocalModel, options: Sequence[str], repeats: int
) -> Starts:
    starts: Starts = {kind: {name: [] for name in sides} for kind in MAX_TIME_RATIOS}
    for repeat in range(repeats):
        for kind, samples in starts.items():
            for name, side in stats.alternating(repeat, sides.items()):
                if kind == "first":
                    side.empty_cache()
                read_once([*weight_files(model.folder), *side.packed_weights()])
                samples[name].append(side.start(options))
                log_elapsed(f"{name}, {kind} start: {samples[name][-1]}")
    return starts


def read_once(files: Sequence[Path]) -> None:
    for path in files:
        with path.open("rb") as file, Path("/dev/null").open("wb") as nowhere:
            shutil.copyfileobj(file, nowhere)


def report_times(starts: Starts) -> list[bool]:
    met = []
    for kind, samples in starts.items():
        seconds = {name: [start.seconds for start in own] for name, own in samples.items()}
        for name, own in samples.items():
            cpu_s = stats.spread([start.cpu_s for start in own])
            print(f"{name}: {kind} start after {stats.spread(seconds[name])} s, CPU time {cpu_s} s")
        if BASELINE in samples:
            ratio = stats.ratio(seconds[THIS], seconds[BASELINE])
            met.append(stats.at_most(f"{kind} start, this / baseline", ratio, MAX_TIME_RATIOS[kind]))
    silence_s = max(start.silence_s for samples in starts.values() for start in samples[THIS])
    met.append(stats.at_most("longest silence in seconds", silence_s, MAX_SILENCE_S))
    fingerprints = {start.fingerprint for samples in starts.values() for own in samples.values() for start in own}
    return [*met, stats.bars({"one fingerprint in all starts": len(fingerprints) == 1})]


def report_sizes(sides: Mapping[str, Installation], model: resolver.LocalModel, later: Sequence[Start]) -> list[bool]:
    for name, side in sides.items():
        print(f"{name}: disk with the draft, as a multiple of the file: {side.disk_bytes() / file_bytes(model):.3g}")
    draft_bytes = sides[THIS].draft_disk_bytes()
    print(f"disk of the draft in MB: {draft_bytes / 1e6:.0f}")
    disk_ratio = (sides[THIS].disk_bytes() - draft_bytes) / file_bytes(model)
    met = [stats.at_most("disk of the target, as a multiple of the file", disk_ratio, MAX_DISK_RATIO)]
    verifier_mb = max(start.verifier_bytes for start in later) / 1e6
    if model.layers is None:
        beyond_mb = verifier_mb - weight_bytes(model.folder) / 1e6
        met.append(stats.at_most("MB of an idle verifier beyond its weights", beyond_mb, MAX_BEYOND_WEIGHTS_MB))
    if model.model_id == resolver.DEMO_MODEL_ID:
        met.append(stats.at_most("resident MB of an idle verifier", verifier_mb, MAX_DEMO_VERIFIER_MB))
    return met


def compare_decoding(sides: Mapping[str, Installation], options: Sequence[str]) -> bool:
    rates: dict[str, list[float]] = {name: [] for name in sides}
    with ExitStack() as stack:
        clusters = {name: stack.enter_context(side.up(options)) for name, side in sides.items()}
        clients = {name: stack.enter_context(Client(cluster.addresses["grpc"])) for name, cluster in clusters.items()}
        for turn in range(1 + DECODING_PAIRS):
            for name, client in stats.alternating(turn, clients.items()):
                started_at = time.perf_counter()
                response = client.generate("Once upon", max_tokens=DECODED_TOKENS, speculation=PLAIN, seed=turn)
                if turn:  # the first turn is a warm-up
                    rates[name].append(len(response.tokens) / (time.perf_counter() - started_at))
    for name, own in rates.items():
        print(f"{name}: plain decoding in tokens/s: {stats.spread(own)}")
    return stats.at_least("decoding speed, this / baseline", stats.ratio(rates[THIS], rates[BASELINE]), 1)


def start_large_file(side: Installation, small_s_per_gb: float) -> list[bool]:
    path = random_file(LARGE)
    size_gb = path.stat().st_size / 1e9
    side.empty_cache()
    read_once([path])
    first = side.start(["--model", str(path)])
    print(f"large file: {size_gb:.1f} GB, first start after {first.seconds:.0f} s")
    time_ratio = first.seconds / size_gb / small_s_per_gb
    return [
        stats.at_most("large file, time per GB as a multiple of the small one's", time_ratio, 1),
        stats.at_most("large file, peak GB beyond its size", first.peak_bytes / 1e9 - size_gb, MAX_EXTRA_MEMORY_GB),
        stats.at_most("large file, longest silence in seconds", first.silence_s, MAX_SILENCE_S),
    ]


def run(arguments: argparse.Namespace) -> bool:
    """A quick run starts only this checkout, and by default with the demo model."""
    name = arguments.model or (resolver.DEMO if arguments.quick else converted("HuggingFaceTB/SmolLM3-3B", "Q4_K_M"))
    model = resolver.resolve(name)
    against = arguments.against or (None if arguments.quick else release_checkout(RELEASE_0_3))
    repeats = max(arguments.repeats, stats.MIN_REPEATS) if against else arguments.repeats
    options = ["--model", name, *(["--draft-model", arguments.draft_model] if arguments.draft_model else [])]
    with ExitStack() as stack:
        sides = {side: stack.enter_context(installation(path)) for side, path in checkouts_to_compare(against).items()}
        starts = measure_starts(sides, model, options, repeats)
        met = report_times(starts) + report_sizes(sides, model, starts["later"][THIS])
        if against:
            met.append(compare_decoding(sides, options))
        if arguments.large:
            first_s = statistics.median(start.seconds for start in starts["first"][THIS])
            met += start_large_file(sides[THIS], first_s / (file_bytes(model) / 1e9))
    return all(met)


def main() -> int:
    options = base_parser(__doc__)
    add_against_option(options)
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
        help=f"first starts per checkout; a comparison takes at least {stats.MIN_REPEATS} (default: %(default)s)",
    )
    with benchmark_run(options) as arguments:
        if arguments.repeats < 1:
            options.error("--repeats must be at least 1")
        met = run(arguments)
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
