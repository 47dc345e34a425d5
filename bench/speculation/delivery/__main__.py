"""Compares a separate draft worker with ideal drafting inside the engine, on the real schedulers in virtual time.

A recorded pair is replayed at a GPU's step times, with 1 ms of latency per message. The draft worker is charged the
host time that its trees take on this machine, forks included; in-engine drafting is charged none. Each figure is the
median of several runs, and is also given with free host time, and per GPU for a target on one GPU or on four.

The bars hold for the greedy recording, at 1, 16 and 64 requests: at least 1.2, 1.15 and 1.1 with 8 ms and 1.5 ms steps,
and 1.35, 1.25 and 1.2 with 25 ms and 3 ms steps. --reasoning-model adds a recording of sampled reasoning.
"""

from __future__ import annotations

import statistics
import sys

from paceline.local.cluster import LocalWorkers
from paceline.local.spec import ClusterSpec

from bench.lib import stats
from bench.lib.arguments import SampleSize, base_parser
from bench.lib.report import benchmark_run
from bench.speculation.delivery.scenario import Scenario
from bench.speculation.pair import workload
from bench.speculation.pair.cases import positive
from bench.speculation.pair.pairs import log_progress
from bench.speculation.replay.recording import Recording, load_recording, recording_file

BARS = {  # by target and draft step in ms, and by requests
    (8, 1.5): {1: 1.2, 16: 1.15, 64: 1.1},
    (25, 3.0): {1: 1.35, 16: 1.25, 64: 1.2},
}
PROMPTS_PER_KIND = 1


def measure(name: str, recording: Recording, repeats: int, *, has_bars: bool) -> bool:
    text = [position for output in recording for position in output]
    accuracy = statistics.fmean(position.rank == 0 for position in text)
    print(f"\n{name}: {len(text)} tokens, of which the draft model predicts {accuracy:.0%}")
    met = []
    num_differing = 0
    for (target_ms, draft_ms), bars in BARS.items():
        for num_requests, bar in bars.items():
            scenario = Scenario(text, num_requests, target_ms / 1e3, draft_ms / 1e3)
            free = scenario.serve(charges_host=False)
            charged = [scenario.serve(charges_host=True) for _ in range(repeats)]
            num_differing += sum(result.num_differing for result in (free, *charged))
            speed = statistics.median(result.tokens_per_s for result in charged) / scenario.in_engine_tokens_per_s
            label = f"{name}, {target_ms} ms steps, {num_requests} at a time"
            print(
                f"{label}: {speed:.2f}; with free host time {free.tokens_per_s / scenario.in_engine_tokens_per_s:.2f}; "
                f"per GPU of two {speed / 2:.2f}; per GPU of five {4 * speed / 5:.2f}"
            )
            if has_bars:
                met.append(stats.at_least(f"{label}, speed relative to in-engine drafting", speed, bar))
    return stats.bars({f"{name}, tokens that differ from the recording: {num_differing}": not num_differing}) and all(
        met
    )


def main() -> int:
    options = base_parser(__doc__)
    add = options.add_argument
    add("--model", default="HuggingFaceTB/SmolLM2-360M-Instruct", help="target to replay (default: %(default)s)")
    add("--draft-model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="its draft model (default: %(default)s)")
    add("--reasoning-model", help="a target that thinks by default; it gets its default draft model")
    add("--repeats", type=positive, default=SampleSize(3, quick=1), help="runs per figure (default: %(default)s)")
    with benchmark_run(options) as arguments:
        prompts = workload.load(workload.HELD_OUT, PROMPTS_PER_KIND)
        print("SIMULATED; tokens/s as a multiple of in-engine drafting at its best fixed K")
        greedy = load_recording(recording_file(arguments.model, arguments.draft_model, prompts))
        met = measure("greedy", greedy, arguments.repeats, has_bars=True)
        if arguments.reasoning_model:
            workers = LocalWorkers(ClusterSpec(model=arguments.reasoning_model, draft_model="auto"))
            workers.prepare(log_progress)
            if len(workers.models) < 2:
                options.error(f"{arguments.reasoning_model} has no default draft model")
            target, draft = workers.models
            sampled = load_recording(recording_file(target, draft, prompts, is_sampled=True))
            met &= measure("sampled reasoning", sampled, arguments.repeats, has_bars=False)
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
