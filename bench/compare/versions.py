"""The commits that the working tree is compared with."""

from argparse import ArgumentTypeError

from bench.lib import checkout
from bench.lib.machine import git
from bench.lib.report import report_path

RELEASE = "release"
REFERENCE = "reference"


def commit_id(revision: str) -> str:
    """Resolve a name such as HEAD, which must not become the key of a cached checkout."""
    commit = git("rev-parse", "--verify", "--short=8", "--end-of-options", f"{revision}^{{commit}}")
    if commit is None:
        raise ArgumentTypeError(f"expected a commit of this repository, got {revision!r}")
    return commit


def default_commits() -> dict[str, str]:
    """Until a report has been committed, the reference is HEAD."""
    last_stored = git("log", "-1", "--format=%H", "--", str(report_path("compare")))
    try:
        return {REFERENCE: commit_id(last_stored or "HEAD"), RELEASE: commit_id(checkout.RELEASE)}
    except ArgumentTypeError as error:
        raise SystemExit(f"This benchmark needs a clone with its whole history: {error}") from None
