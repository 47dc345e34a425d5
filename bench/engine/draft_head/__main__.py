"""The cost of an MTP head's draft token, and how often a shortlisted LM head chooses the exact one's token.

The cost is timed on a 4-bit file with Qwen3.5-4B's shapes and random weights. The choices are compared on real models'
LM heads, with the models' own last hidden states in English and in eight other languages.

Bars: a draft token takes at most 0.08 of a plain step, and at least 99 % of the choices are the same.
"""

import sys

from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.loader import names, resolver

from bench.engine.draft_head.agreement import CASES, HeadPair, rows_of
from bench.engine.draft_head.cost import HeadAndTarget
from bench.engine.draft_head.states import ENGLISH, OTHER_LANGUAGES, continuation_states
from bench.engine.families.random_files import random_file
from bench.engine.families.shapes import WITH_HEAD
from bench.lib import stats
from bench.lib.arguments import SampleSize, base_parser
from bench.lib.real_models import OLMO_2_1B
from bench.lib.report import benchmark_run

MAX_COST = 0.08
MIN_AGREEMENT_PERCENT = 99
_MODELS = ("HuggingFaceTB/SmolLM3-3B", OLMO_2_1B, names.DEMO)


def _cost(repeats: int) -> list[bool]:
    pair, met = HeadAndTarget(random_file(WITH_HEAD)), []
    for case, sampling in CASES.items():
        tokens_s, steps_s = pair.seconds(sampling, repeats)
        print(f"{case}, ms: a draft token {stats.millis(tokens_s)}, a plain step {stats.millis(steps_s)}")
        met.append(
            stats.goal_at_most(f"{case}, a draft token's share of a step", stats.ratio(tokens_s, steps_s), MAX_COST)
        )
    return met


def _agreement(model: str, num_tokens: int) -> list[bool]:
    loaded, openings = load_engine(EngineSpec(model, kv_tokens=4096)), ENGLISH + OTHER_LANGUAGES
    all_states = continuation_states(loaded, openings, num_tokens)
    by_language = {"English": all_states[:, : len(ENGLISH)], "other languages": all_states[:, len(ENGLISH) :]}
    heads, met = HeadPair(resolver.fetch(model)), []
    for language, by_opening in by_language.items():
        name, states = f"{loaded.engine.info.model_id}, {language}", by_opening.flatten(0, 1)
        print(f"{name}: {len(states)} positions")
        for case, sampling in CASES.items():
            percent = 100 * heads.agreement(states, rows_of(sampling, len(states)))
            met.append(stats.at_least(f"{name}, {case}, same choices in percent", percent, MIN_AGREEMENT_PERCENT))
    return met


def main() -> int:
    options = base_parser(__doc__)
    models = SampleSize(_MODELS, (names.DEMO,))
    options.add_argument("--models", nargs="*", default=models, help="whose choices to compare (default: %(default)s)")
    options.add_argument("--max-tokens", type=int, default=96, help="of each text (default: 96)")
    options.add_argument("--repeats", type=int, default=SampleSize(40, 5), help="timed rounds (default: %(default)s)")
    with benchmark_run(options) as arguments:
        met = _cost(arguments.repeats)
        for model in arguments.models:
            met += _agreement(model, arguments.max_tokens)
    return 0 if all(met) or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
