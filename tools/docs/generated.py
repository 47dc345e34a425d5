"""``python -m tools.docs.generated`` writes the reference pages and the Helm values; ``--check`` only compares."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path

from tools.docs import chart, cli_reference, config_reference, grpc_reference, metrics_reference

ROOT = Path(__file__).parents[2]
PAGES: dict[str, Callable[[], str]] = {
    "docs/configuration.md": config_reference.render,
    "docs/cli.md": cli_reference.render,
    "docs/metrics.md": metrics_reference.render,
    "docs/grpc.md": grpc_reference.render,
    "deploy/helm/paceline/values.yaml": chart.values,
    "deploy/helm/paceline/values.schema.json": chart.schema,
    "deploy/helm/paceline/README.md": chart.readme,
}


def main(arguments: list[str]) -> int:
    """Write the pages, or with ``--check`` list the stale ones. Returns the exit code."""
    check_only = "--check" in arguments
    stale = [name for name, render in PAGES.items() if _is_stale(ROOT / name, render(), write=not check_only)]
    for name in stale:
        print(name, "is stale; run `make pages`" if check_only else "written")
    return 1 if stale and check_only else 0


def _is_stale(path: Path, text: str, *, write: bool) -> bool:
    if path.exists() and path.read_text(encoding="utf-8") == text:
        return False
    if write:
        path.write_text(text, encoding="utf-8")
    return True


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
