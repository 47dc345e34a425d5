"""The speedup of a small edit to a file, with and without the file as OpenAI's ``prediction``."""

import difflib
import time
from functools import partial

from bench.lib import stats
from bench.speculation.pair import ceiling
from bench.speculation.pair.auto.draft_replay import load_codec
from bench.speculation.pair.auto.testbed import AutoTestbed
from bench.speculation.pair.client import DEFAULT, PLAIN
from bench.speculation.pair.pairs import Pair, check_identical, log_pair, log_progress, print_rates
from bench.speculation.pair.workload import Prompt

BAR = 5.0
_SPARE_TOKENS = 32  # for the edit and the code fence


async def edit_file(bed: AutoTestbed) -> bool:
    """One plain request serves both pairs, and runs between their other sides."""
    lines = (bed.texts / "edit.txt").read_text(encoding="utf-8").splitlines(keepends=True)[: bed.arguments.edit_lines]
    source = "".join(lines)
    instruction = (bed.texts / "edit_instruction.txt").read_text(encoding="utf-8")
    text = f"```python\n{source}```\n\n{instruction}Reply with the complete updated file and nothing else."
    prompt = Prompt("edit", text, thinking=False)
    codec = load_codec(bed.arguments.model)
    max_tokens = len(codec.encode(source, special=False)) + _SPARE_TOKENS
    complete = partial(bed.client.complete, prompt, max_tokens=max_tokens, counters=True)
    log_progress(f"editing {len(lines)} lines three times, up to {max_tokens} tokens each")
    started_ns = time.time_ns()
    await bed.prefill(prompt)
    unpredicted = await complete(DEFAULT)
    plain = await complete(PLAIN)
    without_prediction = Pair(prompt, plain, unpredicted)
    log_pair("without prediction:", without_prediction)
    with_prediction = Pair(prompt, plain, await complete(DEFAULT, prediction={"type": "content", "content": source}))
    log_pair("with prediction:", with_prediction)

    answer = codec.decode(plain.tokens).splitlines(keepends=True)
    num_kept = sum(block.size for block in difflib.SequenceMatcher(None, lines, answer).get_matching_blocks())
    print(f"{len(plain.tokens)} tokens in {len(answer)} lines, which keep {num_kept} of the file's {len(lines)} lines")
    met = check_identical([(plain, unpredicted), (plain, with_prediction.default)])
    limit = None
    if not bed.arguments.no_ceiling:
        curve = await bed.step_curve(started_ns)
        limit = curve[1] * max(rows / seconds for rows, seconds in curve.items())
        print("ceiling: every round has the most efficient number of rows, and drafts are free and always accepted")
    for name, pair in (("without prediction", without_prediction), ("with prediction", with_prediction)):
        print(f"{name}:")
        print_rates([pair])
        met &= stats.goal_at_least(f"speedup {name}", pair.speedup, BAR)
        if limit is not None:
            ceiling.print_ceiling(pair.speedup, limit, BAR)
    return met
