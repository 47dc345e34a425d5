"""Describes the learned drafter versions for ``paceline status`` and ``paceline learn status``."""

from collections.abc import Iterator, Mapping
from typing import Any

from paceline.common.terminal.table import printable


def learning_lines(learning: Mapping[str, Any]) -> Iterator[str]:
    """Describe the learner and its versions.

    Only a router knows ``canary``, ``served_tau`` and ``workers``, so they may be missing.
    """
    yield printable(f"learning: {learning['message'] or 'no status yet'}")
    if learning["pinned"]:
        yield printable(f"  pinned to {learning['pinned']}")
    if not learning["versions"]:
        yield "  no learned versions yet"
    for version in learning["versions"]:
        yield from map(printable, _version_lines(version))
    if learning.get("canary"):
        yield printable(f"  canary: {learning['canary']}")


def _version_lines(version: Mapping[str, Any]) -> Iterator[str]:
    tenants, workers = version["tenants"], version.get("workers")
    served = "" if version.get("served_tau") is None else f", {version['served_tau']:.2f} served"
    facts = [
        f"τ {version['held_out_tau']:.2f} held out{served}",
        "all tenants" if "*" in tenants else f"tenant{'s' * (len(tenants) != 1)} {', '.join(tenants)}",
    ]
    if workers:
        facts.append(f"{workers} draft worker{'s' * (workers != 1)}")
    yield f"  {version['model_id']} {version['state'].replace('_', ' ')}: {'; '.join(facts)}"
    if version["reason"]:
        yield f"    {version['reason']}"
    if workers == 0 and version["state"] in {"serving", "canary"}:
        yield "    warning: no draft worker has loaded it; check draft.learn_folder and the draft workers' logs"
