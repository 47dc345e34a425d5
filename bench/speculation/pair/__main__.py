"""``bench pair`` runs the everyday workload, unless a flag selects another scenario."""

import sys
from collections.abc import Sequence
from pathlib import Path

from bench.catalogue import RESULTS
from bench.speculation.pair.auto import scenario as auto
from bench.speculation.pair.everyday import command as everyday
from bench.speculation.pair.runner import run_scenario


def main(argv: Sequence[str], results: Path = RESULTS) -> int:
    if auto.FLAG in argv:
        return run_scenario(auto.SCENARIO, auto.parse_command(argv), argv, results)
    if "--sibling" in argv:
        raise SystemExit("--sibling is now --auto with --model and --draft-model; `load` measures several streams.")
    return everyday.main(argv, results)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
