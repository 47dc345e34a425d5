"""``bench native_peers`` runs the everyday workload, unless a flag selects plain decoding and prefill."""

import sys
from collections.abc import Sequence

from bench.native_peers import plain
from bench.native_peers.everyday import command as everyday


def main(argv: Sequence[str]) -> int:
    return plain.main(argv) if plain.FLAG in argv else everyday.main(argv)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
