"""Fuzzes the parser of chat output with mutated outputs of every tool-call format, with and without reasoning.

The bar: no input raises or takes a second, and every grouping of an input's tokens into rounds gives the same result.
The arguments of a complete call are a JSON object, or else what the model wrote.
"""

import json
import random
import sys
import time
from functools import cache
from itertools import pairwise

from paceline.common.types.chat import ParsedCall
from paceline.text.chat_format import KNOWN_MARKERS, ChatFormat
from paceline.text.chat_output import ChatOutputParser, OutputSpec
from paceline.text.codec import TextCodec
from paceline.text.reasoning import MARKERS as REASONING
from paceline.text.reasoning import Block
from paceline.text.tools.formats import FORMATS

from bench.lib.arguments import base_parser
from bench.lib.report import benchmark_run
from tests.support.scripted_model import tokenizer_files
from tests.unit.text.tool_outputs import NAMES, WRITERS, outputs
from tests.unit.text.tool_samples import SAMPLES, TOOLS, WORDS, random_arguments

MARKERS = tuple(sorted(KNOWN_MARKERS))
FRAGMENTS = (
    *NAMES,
    *"{}[]()\"'\\:,;=\n <",
    "\n\n",
    "</thi",
    "\\ud800",
    "é🎉",
    "9" * 5000,
    "[" * 200,
    "<|im_start|>",
)
PREFIXES = ("", "<think>", "<think>\nhm\n</think>\n\n", "\n<think></think>", "hm</think>", "<think><tool_call>")
SCHEMAS = TOOLS | {name: {} for name in NAMES}
MAX_SECONDS = 1.0


@cache
def codecs():
    """Markers are added tokens, special tokens or plain text."""
    return [TextCodec(tokenizer_files("", *kind)) for kind in ((MARKERS, False), (MARKERS, True), ((), False))]


@cache
def examples(family):
    rng, entry = random.Random(family), FORMATS[family]
    words = (*WORDS, *entry.markers, SAMPLES[family])
    calls = [(rng.choice(sorted(SCHEMAS)), json.dumps(random_arguments(rng, words))) for _ in range(50)]
    written = [rng.choice(entry.layouts).write(rng.sample(calls, rng.choice((1, 1, 2)))) for _ in calls]
    return written + [output.text for output in (outputs(family) if family in WRITERS else ())]


def make_case(rng):
    family, codec = rng.choice(sorted(FORMATS)), rng.choice(codecs())
    parser = rng.choice(("think", "none", family if family in REASONING else "think", rng.choice(sorted(REASONING))))
    entry = REASONING.get(parser, REASONING["think"])
    prefix = rng.choice(PREFIXES).replace("<think>", entry.start).replace("</think>", entry.end + entry.next_message)
    text = prefix + rng.choice(examples(family))
    for _ in range(rng.randrange(4)):
        start = rng.randrange(len(text) + 1)
        fragment = rng.choice(rng.choice((FRAGMENTS, FRAGMENTS, MARKERS, FORMATS[family].markers or MARKERS)))
        text = text[:start] + fragment * rng.randrange(2) + text[start + rng.choice((0, 0, 1, 8, 999)) :]
    tokens = codec.encode(text)
    if rng.random() < 0.2:  # any token, which may also be an invalid byte
        tokens.insert(rng.randrange(len(tokens) + 1), rng.randrange(codec.vocab_size))
    spec = OutputSpec(
        reasoning=ChatFormat(family, parser, codec.chat_format.token_ids).reasoning,
        reasoning_format=rng.choice(("separate", "separate", "raw", "hidden")),
        tools=rng.choice((SCHEMAS, SCHEMAS, SCHEMAS, {})),
        tool_format=family,
        undeclared_calls=rng.random() < 0.5,
        max_calls=rng.choice((1, 16)),
        stop=rng.choice(((), (), ("key1",), ("\n\n!", ">>"))),
    )
    return codec, spec, rng.random() < 0.3, tokens


def parse(codec, spec, opened, rounds):
    """Return the deltas, with adjacent ones of a kind joined, and the parser's totals."""
    parser = ChatOutputParser(
        spec, codec.detokenizer(special=True), block=Block.OPEN if opened else Block.ABSENT, session_id="s"
    )
    joined = []
    for delta in [*(delta for tokens in rounds for delta in parser.feed(tokens)), *parser.finish()]:
        if isinstance(delta, ParsedCall):
            joined.append((ParsedCall, repr(delta).encode()))
        else:  # encoding also checks that the text can be sent
            before = joined.pop()[1] if joined and joined[-1][0] is type(delta) else b""
            joined.append((type(delta), before + delta.text.encode()))
    return joined, parser.complete_calls, parser.call_truncated, parser.num_reasoning_tokens


def check(seed):
    """Parse one input whole and in random rounds. Return the result, or raise."""
    rng = random.Random(seed)
    codec, spec, opened, tokens = make_case(rng)
    cuts = [0, *sorted(rng.sample(range(len(tokens) + 1), rng.randrange(min(len(tokens), 40) + 1))), len(tokens)]
    whole = parse(codec, spec, opened, [tokens])
    assert parse(codec, spec, opened, [tokens[start:end] for start, end in pairwise(cuts)]) == whole
    for call in whole[1]:
        try:
            assert isinstance(json.loads(call.arguments, parse_int=str), dict)
        except ValueError:
            written = iter("".join(map(codec.detokenizer(special=True).feed, tokens)))
            unconverted = call.arguments.rpartition("\n…")[2]
            assert all(char in written for char in unconverted), "in order, though special tokens may be skipped"
    return whole


def main():
    options = base_parser(__doc__)
    with benchmark_run(options) as arguments:
        num_inputs = 5_000 if arguments.quick else 100_000
        failures, slowest_s, num_calls, num_truncated, num_reasoning = [], 0.0, 0, 0, 0
        check(0)  # builds the tokenizers
        for seed in range(num_inputs):
            started = time.process_time()
            try:
                _, calls, truncated, reasoning_tokens = check(seed)
            except Exception as error:  # noqa: BLE001 - any exception is a finding
                failures.append(f"seed {seed}: {error!r:.200}")
                continue
            slowest_s = max(slowest_s, time.process_time() - started)
            num_calls += bool(calls)
            num_truncated += truncated
            num_reasoning += bool(reasoning_tokens)
        print(
            f"{num_inputs:,} inputs: {num_reasoning:,} with reasoning, {num_calls:,} with calls, "
            f"{num_truncated:,} cut in a call"
        )
        print(f"failures: {len(failures)}; slowest input: {1e3 * slowest_s:.0f} ms", *failures[:20], sep="\n")
    return int(bool(failures) or slowest_s >= MAX_SECONDS)


if __name__ == "__main__":
    sys.exit(main())
