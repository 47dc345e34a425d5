"""Runs a command, by default a shell, with kubectl and Helm set up for a real Kubernetes node.

If this checkout's node is up, the command joins it. Otherwise the node starts first, and stops when the command ends.
So a shell keeps it up between runs of `make kubernetes` in another terminal. The command has no route out.
"""

import argparse
import os
import subprocess
import sys

from tests.node.control import NodeError, on_node
from tests.node.images import REPOSITORY


def main() -> int:
    options = argparse.ArgumentParser("python -m tests.node", description=__doc__)
    options.add_argument("--ipv6", action="store_true", help="use a cluster with only IPv6")
    options.add_argument("command", nargs=argparse.REMAINDER)
    arguments = options.parse_args()
    try:
        with on_node(6 if arguments.ipv6 else 4) as node:
            if not arguments.command:
                sys.stderr.write(f"With image.repository={REPOSITORY}, pods run this checkout.\n")
                sys.stderr.write(f"The node's logs are in {node.layout.folder}/logs.\n")
            return subprocess.call(arguments.command or os.environ.get("SHELL", "sh"))
    except NodeError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    sys.exit(main())
