"""Tests the speculation policy in virtual time, on the services' own schedulers and a recorded pair.

parts    Replaces each part of the policy with a trivial alternative. A figure is the geometric mean over the texts.
         Bars: each part gains 2 % at its best load, with CPU or GPU step times, and loses at most 2 % at its worst.
modes    Compares the router's choice between decoding plainly, waiting for drafts and drafting ahead with each of them
         alone. It covers useless and stalling drafters, mixed and short requests, changing load and a lack of CPU time.
         Bar: in every scenario, at least 0.97 times the speed of the best fixed mode, which is chosen with hindsight.
overlap  Compares two cohorts with one, and trees of drafts with chains, in the scenarios of `modes` where they can act.
         Bar: each gains 3 % in its best scenario.

Tune only with --tuning, which has other seeds and invented text.
"""

import sys
from argparse import ArgumentParser, Namespace
from concurrent.futures import Executor, ProcessPoolExecutor
from multiprocessing import get_context

from bench.lib import report
from bench.lib.arguments import SampleSize, base_parser
from bench.speculation.ablation import modes, overlap, parts, traffic
from bench.speculation.ablation.scenarios import SCENARIOS
from bench.speculation.pair import cases, workload
from bench.speculation.replay.recording import Recording, load_recording, recording_file

_REPORTS = {"parts": "ablation", "modes": "ablation_modes", "overlap": "ablation_overlap"}
_FIRST_REPORTED_SEED = 1000


def parser() -> ArgumentParser:
    options = base_parser(__doc__)
    cases.add_options(options, _REPORTS, per_kind=SampleSize(2, quick=1), max_tokens=SampleSize(128, quick=32))
    options.set_defaults(model="HuggingFaceTB/SmolLM2-360M-Instruct")
    add = options.add_argument
    add("--only", default=SampleSize("", quick="1 stream"), metavar="TEXT", help="only scenarios with this text")
    add("--seeds", type=cases.positive, default=1, help="runs of each scenario (default: %(default)s)")
    add("--tuning", action="store_true", help="use the tuning seeds and text")
    add("--jobs", type=cases.positive, help="worker processes (default: one per core)")
    return options


def _recording(arguments: Namespace) -> Recording:
    if arguments.tuning:
        return traffic.tuning_recording(seed=0)
    prompts = workload.load(arguments.prompts, arguments.per_kind)
    return load_recording(recording_file(arguments.model, arguments.draft_model, prompts))


def _measure(case: str, arguments: Namespace, pool: Executor) -> bool:
    recording = [output[: arguments.max_tokens] for output in _recording(arguments)]
    if case == "parts":
        return parts.measure(recording, pool)
    first_seed = 0 if arguments.tuning else _FIRST_REPORTED_SEED
    scenarios = {name: scenario for name, scenario in SCENARIOS.items() if arguments.only in name}
    measure = modes.measure if case == "modes" else overlap.measure
    return measure(scenarios, recording, range(first_seed, first_seed + arguments.seeds), pool)


def main(argv: list[str]) -> int:
    options = parser()
    arguments = cases.parse_options("ablation", options, list(_REPORTS), argv)
    if arguments.report and (arguments.tuning or arguments.only):
        options.error("a stored report has all scenarios, and none of the tuning seeds")
    if not any(arguments.only in name for name in SCENARIOS):
        options.error(f"no scenario's name contains {arguments.only!r}")
    passed = {}
    with ProcessPoolExecutor(arguments.jobs, get_context("spawn")) as pool:
        for case in arguments.cases:
            with report.reporting(_REPORTS[case], arguments):
                print(report.header("ablation", argv), flush=True)
                passed[case] = _measure(case, arguments, pool)
    return cases.exit_status(passed, check=arguments.check)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
