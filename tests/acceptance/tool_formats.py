"""Renders random tool calls with each chat template in a folder, and parses them in the format detected for it.

The bar: every call parses back to itself, and a template that renders calls has a known format or is reported as having
an unknown one. Whole turns with reasoning parse back too. llama.cpp's models/templates is such a folder.
"""

import json
import sys
from collections import Counter
from contextlib import suppress
from random import Random

from jinja2 import TemplateError
from paceline.text.templates import CompiledTemplate
from paceline.text.tools.formats import FORMATS, JSON, detect_format, has_unknown_format

from bench.lib.arguments import SampleSize, base_parser
from bench.lib.report import benchmark_run
from tests.acceptance.reasoning_turns import check_turns
from tests.acceptance.template_files import add_template_folder
from tests.unit.text.tool_samples import TYPED, WORDS, canonical, parse, random_arguments

TOOLS = {"edit_file": TYPED, "look-up": TYPED}
DEFINITIONS = [{"type": "function", "function": {"name": n, "description": "x", "parameters": TYPED}} for n in TOOLS]
QUESTION, RESULT = "question5512", "result5512"
UNESCAPED = {"lfm2": "\\"}  # these templates write Python strings without escaping this, which loses information


def render(template, calls):
    """Return the text between the question and the first result, or "" if the template does not render every call."""
    for encode, content in ((dict, ""), (json.dumps, ""), (dict, None), (json.dumps, None)):
        entries = [
            {"id": f"call0000{index}", "type": "function", "function": {"name": name, "arguments": encode(arguments)}}
            for index, (name, arguments) in enumerate(calls)
        ]
        messages = [
            {"role": "user", "content": QUESTION},
            {"role": "assistant", "content": content, "reasoning_content": "", "tool_calls": entries},
            *({"role": "tool", "tool_call_id": entry["id"], "name": "x", "content": RESULT} for entry in entries),
        ]
        with suppress(Exception):  # a template may raise anything for a shape that it does not expect
            text = template.run(messages=messages, tools=DEFINITIONS, bos_token="", eos_token="")
            text = text.rpartition(QUESTION)[2].partition(RESULT)[0]
            if all(name in text for name, _ in calls):
                return text
    return ""


def check(source, num_turns):
    """Return a template's outcome, the number of calls that parsed back, and the first turn that did not."""
    family, template, rng = detect_format(source), CompiledTemplate(source), Random(0)
    if has_unknown_format(source):
        return "unknown format", 0, ""
    words = [*WORDS, *(f"{marker} x" for marker in FORMATS[family].markers)]
    words = [word for word in words if set(word).isdisjoint(UNESCAPED.get(family, ""))]
    num_calls = 0
    for _ in range(num_turns):
        calls = [(name, random_arguments(rng, words)) for name in rng.sample(sorted(TOOLS), rng.randint(1, 2))]
        if text := render(template, calls):
            if FORMATS[family].layouts[0].leading:  # the output begins after the role's header
                text = text.split("\n\n", 1)[-1]
            try:
                same = all(canonical(parse(family, split, TOOLS)[1]) == canonical(calls) for split in ([text], text))
            except ValueError:
                same = False
            if not same:
                return "FAILED", num_calls, f"{calls} as {text!r}"
            num_calls += len(calls)
    return "parsed" if num_calls else "no tools" if family == JSON else "renders no calls", num_calls, ""


def main():
    options = base_parser(__doc__)
    add_template_folder(options)
    options.add_argument("--turns", type=int, default=SampleSize(100, 20), help="per template (%(default)s)")
    with benchmark_run(options) as arguments:
        outcomes, total, total_turns = Counter(), 0, 0
        print(f"{'template':52} {'format':13} calls  {'reasoning':10} turns  outcome")
        for path in arguments.templates:
            source = path.read_text(encoding="utf-8")
            try:
                outcome, num_calls, example = check(source, arguments.turns)
                reasoning, num_turns, failed_turn = check_turns(source)
            except TemplateError:
                outcome, num_calls, example = "does not compile", 0, ""
                reasoning, num_turns, failed_turn = "", 0, ""
            if failed_turn:
                outcome, example = "FAILED", failed_turn
            outcomes[outcome] += 1
            total += num_calls
            total_turns += num_turns
            counts = f"{detect_format(source):13} {num_calls:5}  {reasoning:10} {num_turns:5}"
            print(f"{path.stem:52} {counts}  {outcome} {example}".rstrip())
        print(f"{total_turns:,} turns with reasoning parsed back")
        print(
            f"{total:,} calls parsed back; templates:", ", ".join(f"{n} {name}" for name, n in outcomes.most_common())
        )
    return int(arguments.check and outcomes["FAILED"] > 0)


if __name__ == "__main__":
    sys.exit(main())
