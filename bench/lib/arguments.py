"""Command-line options and prompts that the benchmarks share."""

import argparse
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from paceline.common.files.prompts import Prompt, load_prompts

NO_PREFIX_CACHING = "verifier.share_prefixes=false"
"""For benchmarks that repeat a prompt and need it prefilled each time."""
LONG_DRAFT_DEADLINE = "router.draft_deadline_ms=1000"
"""For benchmarks of drafts, which a shared machine delays now and then."""
NO_GENERATION_CONFIG = "router.generation_config=false"
"""For benchmarks that set a temperature and must not inherit the model's top-k or top-p."""
PROMPTS = Path(__file__).parents[1] / "prompts"


@dataclass(frozen=True, slots=True)
class SampleSize:
    """The default of an option that ``--quick`` reduces. A value given on the command line overrides both."""

    full: object
    quick: object

    def __str__(self) -> str:
        return f"{self.full}, or {self.quick} with --quick"


def base_parser(doc: str | None) -> argparse.ArgumentParser:
    """Return a parser with the options of every run. Parse with ``parse``."""
    options = argparse.ArgumentParser(description=doc, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--check", action="store_true", help="exit with status 1 on a regression or a wrong result")
    # A quick run must not replace a stored report.
    mode = options.add_mutually_exclusive_group()
    mode.add_argument("--quick", action="store_true", help="run every case with fewer samples, in about three minutes")
    mode.add_argument("--report", action="store_true", help="also write the output to bench/results")
    return options


def parser(doc: str | None) -> argparse.ArgumentParser:
    """Return a parser that also has ``--model`` and ``--threads``."""
    options = base_parser(doc)
    options.add_argument("--model", default="demo", help="target model (default: demo)")
    options.add_argument("--threads", type=int, default=2, help="CPU threads per engine (default: 2)")
    return options


def parse(options: argparse.ArgumentParser, name: str, argv: Sequence[str]) -> argparse.Namespace:
    """Parse the arguments of run ``name`` and resolve its ``SampleSize`` defaults."""
    options.prog = f"python -m bench {name}"
    arguments = options.parse_args(argv)
    for key, value in vars(arguments).items():
        if isinstance(value, SampleSize):
            setattr(arguments, key, value.quick if arguments.quick else value.full)
    return arguments


def prompt_sets(path: Path = PROMPTS, limit: int = 0) -> dict[str, list[Prompt]]:
    """Return the prompts of a file or a folder by file, at most ``limit`` of each (0 for all)."""
    sets: dict[str, list[Prompt]] = {}
    for prompt in load_prompts(path, limit=limit):
        sets.setdefault(prompt.source, []).append(prompt)
    return sets


def prompts(folder: Path = PROMPTS) -> dict[str, list[str]]:
    """Return the first turns by file."""
    return {name: [prompt.turns[0] for prompt in found] for name, found in prompt_sets(folder).items()}


def mixed(count: int, folder: Path = PROMPTS) -> list[str]:
    """Return ``count`` prompts, taken from the categories in turn. Raises ValueError if the folder has fewer."""
    categories = list(prompts(folder).values())
    longest = max(map(len, categories), default=0)
    interleaved = [category[i] for i in range(longest) for category in categories if i < len(category)]
    if len(interleaved) < count:
        raise ValueError(f"{folder}: expected at least {count} prompts, got {len(interleaved)}")
    return interleaved[:count]
