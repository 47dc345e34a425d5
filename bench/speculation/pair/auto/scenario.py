"""Measures the speedup of short answers by kind of text. By default, Paceline chooses the draft model.

Requests are streamed over HTTP with default settings, except that the continuation drafter is off. They are greedy,
with thinking off. A speedup is the ratio of decode rates, which exclude the first chunk, in pairs of
alternating order. The target prefills each prompt beforehand, so that whole requests can be compared too; the draft
model does not. The cases and their bars:

  greedy        bf16 target: a median speedup of at least 2.2, and 1.3 on each kind of prompt
  chinese       text that the draft model hardly knows: at least 0.97
  edit          a small edit to a file, with and without `prediction`: at least 5
  first_token   time to first token after a long uncached prompt: at most 1.05 times plain decoding's
  transformers  transformers' plain and assisted generation with the same two models: no bar
  w8a8, int4    quantised target: at least 1.8 and 1.4
  unrelated     an unrelated draft model: at least 0.97

The cases from greedy to transformers share a cluster. No token may differ from plain decoding.

Each speedup is printed with its ceiling, which costs no steps of the target: step times come from the router's traces
of the case's own rounds, and the draft model replays the outputs alone. --report stores each case as pair_auto_CASE as
soon as it ends.
"""

from argparse import Namespace
from collections.abc import Sequence
from functools import partial

from bench.lib.arguments import PROMPTS, SampleSize, base_parser, parse
from bench.speculation.pair.assisted import compare_with_transformers
from bench.speculation.pair.auto import speedups
from bench.speculation.pair.auto.edit import edit_file
from bench.speculation.pair.auto.first_token import first_token
from bench.speculation.pair.auto.testbed import UNRELATED, AutoTestbed, start_auto_testbed
from bench.speculation.pair.cases import add_options, parse_options, positive
from bench.speculation.pair.runner import Scenario

FLAG = "--auto"
SCENARIO: Scenario[AutoTestbed] = Scenario(
    "pair_auto",
    start_auto_testbed,
    {
        "bf16": {
            "greedy": partial(speedups.greedy, bar=2.2, kind_bar=1.3),
            "chinese": speedups.chinese,
            "edit": edit_file,
            "first_token": first_token,
            "transformers": compare_with_transformers,
        },
        "w8a8": {"w8a8": partial(speedups.greedy, bar=1.8)},
        "int4": {"int4": partial(speedups.greedy, bar=1.4)},
        UNRELATED: {"unrelated": speedups.unrelated},
    },
)
_SIZES = {
    "--no-loss-tokens": (SampleSize(32, quick=8), "output tokens per request in chinese and unrelated"),
    "--edit-lines": (SampleSize(100, quick=8), "lines of the edited file, which has 100"),
    "--prompt-tokens": (SampleSize(1000, quick=50), "uncached prompt tokens in first_token"),
    "--first-token-pairs": (SampleSize(3, quick=1), "pairs of requests in first_token"),
}


def parse_command(argv: Sequence[str]) -> Namespace:
    options = base_parser(__doc__)
    add = options.add_argument
    add(FLAG, action="store_true", required=True, help="select these cases")
    add_options(options, SCENARIO.names, per_kind=SampleSize(4, quick=1), max_tokens=SampleSize(64, quick=8))
    options.set_defaults(model="HuggingFaceTB/SmolLM3-3B", draft_model="auto")
    add("--unrelated-draft", default="distilbert/distilgpt2", help="draft model in unrelated (default: %(default)s)")
    for flag, (default, meaning) in _SIZES.items():
        add(flag, type=positive, default=default, metavar="N", help=f"{meaning} (default: %(default)s)")
    add("--no-ceiling", action="store_true", help="skip the tracing of rounds and the ceilings")
    add("--tuning", action="store_true", help="use a few tuning prompts and a short file instead of the held-out ones")
    given = parse(options, "pair", argv)
    if given.tuning:
        if given.report:
            options.error("--tuning stores nothing; omit --report")
        options.set_defaults(prompts=PROMPTS, per_kind=1, first_token_pairs=1)
    return parse_options("pair", options, SCENARIO.names, argv)
