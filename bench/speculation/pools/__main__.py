"""Simulates GPU fleets in which 1 to 8 verifiers share one draft GPU, and compares their speed and cost with others.

The services' real schedulers replay sampled text in virtual time, at estimated step times and with their measured CPU
time. Plain decoding, the same draft model inside the engine and a head are calculated from the same step times, with no
CPU time at all. Every request decodes with a context of 1,000 tokens; prefill is left out.

The comparison has no bar. The estimate by which `serve` and `advise` choose a pool has one: its mean error against
these runs, on which it is based, is at most 10 %.
"""

import sys
from itertools import product

from bench.lib.arguments import SampleSize, base_parser
from bench.lib.report import benchmark_run
from bench.speculation.pair import workload
from bench.speculation.pair.cases import positive
from bench.speculation.pools.comparison import Comparison, describe_inputs
from bench.speculation.pools.fleets import H100, L40S, PAIRS
from bench.speculation.pools.pool import Pool
from bench.speculation.replay.recording import load_recording, recording_file

PROMPTS_PER_KIND = 2


def main() -> int:
    options = base_parser(__doc__)
    add = options.add_argument
    add("--model", default="HuggingFaceTB/SmolLM2-360M-Instruct", help="target to replay (default: %(default)s)")
    add("--draft-model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="its draft model (default: %(default)s)")
    add("--targets", choices=PAIRS, nargs="+", default=list(PAIRS), help="sizes to simulate (default: all)")
    for flag, default, meaning in (
        ("--verifiers", SampleSize([1, 2, 4, 8], quick=[4]), "that share a draft GPU"),
        ("--streams", SampleSize([1, 4, 16, 64], quick=[4]), "of each verifier"),
    ):
        add(flag, type=positive, nargs="+", default=default, help=f"{meaning} (default: %(default)s)")
    add("--tokens", type=positive, default=128, help="per stream, to warm up and to measure (default: %(default)s)")
    with benchmark_run(options) as arguments:
        prompts = workload.load(workload.HELD_OUT, PROMPTS_PER_KIND)
        recording = load_recording(recording_file(arguments.model, arguments.draft_model, prompts, is_sampled=True))
        describe_inputs(recording)
        comparison = Comparison(recording, arguments.tokens)
        for name in arguments.targets:
            shapes = product((H100, L40S), arguments.verifiers, arguments.streams)
            comparison.run(PAIRS[name], [Pool(PAIRS[name], *shape) for shape in shapes])
        met = comparison.judge()
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
