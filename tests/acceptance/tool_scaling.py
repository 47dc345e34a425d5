"""Measures the CPU time to parse a streamed tool call in each format, with an argument and one ten times as long.

The bar: the longer one takes at most 12 times as long.
"""

import json
import sys
import time
from statistics import median

from paceline.text.tools.formats import FORMATS
from paceline.text.tools.parser import ToolCallParser

from bench.lib import stats
from bench.lib.arguments import SampleSize, base_parser
from bench.lib.report import benchmark_run
from tests.unit.text.tool_samples import SAMPLES, TOOLS

MAX_RATIO = 12
TOKEN_CHARS = 4
LINE = '    if a < b["c"]: print("</b>\\n")\n'
SHAPES = {  # arguments of about ``size`` characters
    "code": lambda family, size: {"text": LINE * (size // len(LINE))},
    "spaces": lambda family, size: {"text": " " * size},
    "array": lambda family, size: {"words": [LINE] * (size // len(LINE))},
    "own tags": lambda family, size: {"text": ((SAMPLES[family].rpartition("2")[2] + " x") * size)[:size]},
}


def seconds(family, text, repeats):
    started = time.process_time()
    for _ in range(repeats):
        parser = ToolCallParser(family, TOOLS)
        for start in range(0, len(text), TOKEN_CHARS):
            parser.feed(text[start : start + TOKEN_CHARS])
        parser.finish()
    return (time.process_time() - started) / repeats


def main():
    options = base_parser(__doc__)
    options.add_argument("--chars", type=int, default=SampleSize(5_000, 2_000), help="shorter length (%(default)s)")
    with benchmark_run(options) as arguments:
        sizes, worst = (arguments.chars, 10 * arguments.chars), 0.0
        print(f"CPU time for {sizes[1]:,} characters, and its ratio to that for {sizes[0]:,} (medians of 5)")
        print(f"{'format':13}", *(f"{shape:>15}" for shape in SHAPES))
        for family, entry in FORMATS.items():
            cells = []
            for shape in SHAPES.values():
                short, long = (entry.write([("edit", json.dumps(shape(family, size)))]) for size in sizes)
                pairs = [(seconds(family, short, 3), seconds(family, long, 1)) for _ in range(5)]
                ratio = median(long_s / short_s for short_s, long_s in pairs)
                worst = max(worst, ratio)
                cells.append(f"{1e3 * median(long_s for _, long_s in pairs):6.0f} ms {ratio:5.1f}")
            print(f"{family:13}", *cells)
        met = stats.at_most("largest ratio", worst, MAX_RATIO)
    return int(arguments.check and not met)


if __name__ == "__main__":
    sys.exit(main())
