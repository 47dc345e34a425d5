"""A five-turn tool loop with reasoning, through the openai and anthropic packages and the SDK.

The model decides when to call. Each client has its own system prompt, and the Anthropic client's starts with a changing
billing line. A short thinking budget cuts the reasoning off. Token counts come from the audit log.

Bars: the calls and answers are right, without markup in their text; from the second turn on, at least 90 % of the
previous prompt is cached; the model reasons. It need not in every turn: SmolLM3 often begins directly with a call.
"""

import json
import re
import subprocess
import sys
import tempfile
import time
from itertools import pairwise
from pathlib import Path

from bench.lib import stats
from bench.lib.arguments import base_parser
from bench.lib.checkout import paceline_up
from bench.lib.report import benchmark_run
from tests.acceptance.agent_loop.conversations import CONVERSATIONS

TURNS = 5
MIN_CACHED_SHARE = 0.9
TIDES = {"Cork": "11:42", "Vigo": "9:17", "Brest": "6:53", "Bergen": "8:26", "Dover": "7:31"}
MARKUP = re.compile(r"</?think>|</?tool_call>|^assistant\b")


def billed_so_far(audit):
    """Return the totals of prompt tokens and cached tokens."""
    command = [sys.executable, "-m", "paceline.cli.main", "usage", "--folder", audit, "--json"]
    total = json.loads(subprocess.run(command, capture_output=True, check=True).stdout)["total"]
    return total["input_tokens"], total["cached_tokens"]


def run_loop(label, conversation, audit, totals):
    """``totals`` gets the result of ``billed_so_far`` after each turn."""
    ports, turns, right = iter(TIDES), [], []
    for _ in range(TURNS):
        if asks := not (turns and turns[-1].calls):
            port = next(ports)
            conversation.history.append({"role": "user", "content": f"When is high tide in {port}?"})
        started = time.monotonic()
        turns.append(turn := conversation.take_turn(lambda call: TIDES.get(call.get("port"), "unknown port")))
        print(f"  {time.monotonic() - started:.0f} s: {turn}", flush=True)
        right.append(turn.calls == [{"port": port}] if asks else TIDES[port] in turn.text)
        totals.append(billed_so_far(audit))
    counts = [(after[0] - before[0], after[1] - before[1]) for before, after in pairwise(totals[-TURNS - 1 :])]
    print(f"  prompt and cached tokens: {counts}")
    share = min(cached / previous for (previous, _), (_, cached) in pairwise(counts))
    num_reasoned = sum(bool(turn.reasoning) for turn in turns)
    met = stats.bars(
        {
            f"{label}, {num_reasoned} of {TURNS} turns with reasoning": num_reasoned > 0,
            f"{label}, no markup in the text": not any(MARKUP.search(turn.text) for turn in turns),
        }
    )
    met &= stats.at_least(f"{label}, right turns", sum(right), TURNS)
    return stats.at_least(f"{label}, lowest cached share of the previous prompt", share, MIN_CACHED_SHARE) and met


def main():
    options = base_parser(__doc__)
    add = options.add_argument
    add("--models", nargs="+", default=["HuggingFaceTB/SmolLM3-3B"], help="ids or GGUF files (default: %(default)s)")
    add("--clients", nargs="+", choices=CONVERSATIONS, default=list(CONVERSATIONS), help="default: all")
    add("--budget", type=int, default=32, help="reasoning tokens per turn (default: %(default)s)")
    met = []
    with benchmark_run(options) as arguments:
        for model in arguments.models:
            with (
                tempfile.TemporaryDirectory() as audit,
                paceline_up(Path.cwd(), ["--model", model, f"--set=router.audit.folder={audit}"]) as cluster,
            ):
                totals = [(0, 0)]
                for name in arguments.clients:
                    system = f"You are the {name} harbour assistant. Look tides up, and answer in one short sentence."
                    conversation = CONVERSATIONS[name](cluster.addresses, system, arguments.budget)
                    met.append(run_loop(f"{Path(model).name}, {name}", conversation, audit, totals))
    return 0 if all(met) or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
