"""Start-up time of `paceline up`, and the memory of its idle processes.

A cluster is started and stopped repeatedly. Each start is timed from the command to the ready line. The CPU time of all
its processes is reported too, because it depends less on the machine's other load. Memory is the current and the peak
resident set after one request; the router's includes Ray's processes. With --against, two checkouts take turns.

Bars:
  - An idle verifier of the demo model holds at most 900 MB.
  - An idle verifier holds at most 600 MB beyond its weights.
  - With --against, the time to ready is at most 1.05 times the baseline's, or --max-time-ratio. For SmolLM2-1.7B
    against 82cfeeb, which cached no packed weights, that bar is 0.35.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from paceline.engine.loader import resolver
from paceline_client import Client

from bench.lib import stats
from bench.lib.arguments import SampleSize, parser
from bench.lib.checkout import BASELINE, THIS, RunningCluster, add_against_option, checkouts_to_compare, paceline_up
from bench.lib.idle_memory import MAX_BEYOND_WEIGHTS_MB, resident_bytes, weight_bytes
from bench.lib.progress import progress
from bench.lib.report import benchmark_run
from bench.lib.resources import Memory, process_memory, total_cpu_s

MAX_TIME_RATIO = 1.05
MAX_VERIFIER_MB = 900


@dataclass(frozen=True, slots=True)
class Start:
    ready_s: float
    cpu_s: float
    memory: dict[str, Memory]
    verifier_bytes: int  # with all its mapped weights, resident or not
    numerics_class: str


def measure_start(checkout: Path, options: Sequence[str]) -> Start:
    started = time.perf_counter()
    with paceline_up(checkout, options) as cluster:
        ready_s = time.perf_counter() - started
        cpu_s = total_cpu_s(cluster.processes())
        with Client(cluster.addresses["grpc"]) as client:
            response = client.generate("Ready?", max_tokens=8, temperature=0.0)
        verifier_bytes = resident_bytes(cluster.service_processes()["verifier"])
        return Start(ready_s, cpu_s, memory_by_service(cluster), verifier_bytes, response.started.numerics_class)


def memory_by_service(cluster: RunningCluster) -> dict[str, Memory]:
    """Raises KeyError if a service has no process, which would otherwise meet the bar with 0 MB."""
    processes = cluster.service_processes()
    memory = {service: process_memory(processes[service]) for service in ("verifier", "draft", "router")}
    for child in processes["router"].children(recursive=True):
        with suppress(FileNotFoundError, ProcessLookupError, KeyError):  # It has exited, or is a zombie.
            memory["router"] += process_memory(child)
    return memory


def measure(checkouts: Mapping[str, Path], options: Sequence[str], repeats: int) -> dict[str, list[Start]]:
    starts: dict[str, list[Start]] = {name: [] for name in checkouts}
    with progress("starts", len(checkouts) * (repeats + 1)) as step:
        for repeat in range(repeats + 1):
            order = list(checkouts.items())
            for name, checkout in stats.alternating(repeat, reversed(order)):
                start = measure_start(checkout, options)
                if repeat:  # The first start fills caches and builds kernels.
                    starts[name].append(start)
                step()
    return starts


def report(starts: Mapping[str, Sequence[Start]], max_time_ratio: float, model: str) -> bool:
    ready_s = {name: [start.ready_s for start in samples] for name, samples in starts.items()}
    cpu_s = {name: [start.cpu_s for start in samples] for name, samples in starts.items()}
    for name, (*_, last) in starts.items():
        print(
            f"{name}: ready after {stats.spread(ready_s[name])} s, CPU time {stats.spread(cpu_s[name])} s, "
            f"numerics class {last.numerics_class}"
        )
        print(f"{name}: idle {', '.join(f'{service} {memory}' for service, memory in last.memory.items())}")
    met = True
    if BASELINE in starts:
        print(f"CPU time to ready, this / baseline: {stats.ratio(cpu_s[THIS], cpu_s[BASELINE])}")
        time_ratio = stats.ratio(ready_s[THIS], ready_s[BASELINE])
        met = stats.at_most("time to ready, this / baseline", time_ratio, max_time_ratio)
    if model.partition(":")[0] != "fake" and (local := resolver.resolve(model)).layers is None:
        beyond_mb = (max(start.verifier_bytes for start in starts[THIS]) - weight_bytes(local.folder)) / 1e6
        met = stats.at_most("MB of an idle verifier beyond its weights", beyond_mb, MAX_BEYOND_WEIGHTS_MB) and met
    if model != "demo":
        return met
    verifier_mb = max(start.memory["verifier"].resident for start in starts[THIS])
    return stats.at_most("resident MB of an idle verifier", verifier_mb, MAX_VERIFIER_MB) and met


def main() -> int:
    options = parser(__doc__)
    add_against_option(options)
    options.add_argument("--draft-model", help="draft model (default: none)")
    options.add_argument("--max-time-ratio", type=float, default=MAX_TIME_RATIO, help="(default: %(default)s)")
    options.add_argument(
        "--repeats",
        type=int,
        default=SampleSize(5, quick=2),
        help=f"starts per checkout; --against raises it to at least {stats.MIN_REPEATS} (default: %(default)s)",
    )
    with benchmark_run(options) as arguments:
        if arguments.repeats < 1:
            options.error("--repeats must be at least 1")
        repeats = max(arguments.repeats, stats.MIN_REPEATS) if arguments.against else arguments.repeats
        up_options = ["--model", arguments.model, "--threads", str(arguments.threads)]
        up_options += ["--draft-model", arguments.draft_model or "none"]  # the checkouts' defaults may differ
        starts = measure(checkouts_to_compare(arguments.against), up_options, repeats)
        met = report(starts, arguments.max_time_ratio, arguments.model)
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
