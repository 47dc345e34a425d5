"""The oldest versions that pyproject.toml allows, as constraints for pip: what ``make lowest`` installs and tests.

The tools of the extras `bench` and `dev` are left out: nobody who uses Paceline installs them.
"""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

_FLOOR = re.compile(r"([A-Za-z0-9._-]+)(?:\[[a-z,]+\])?>=([0-9.]+)")


def floors(pyproject: str) -> dict[str, str]:
    """Lowest version by distribution. Raises ValueError for a requirement that has none."""
    project = tomllib.loads(pyproject)["project"]
    extras = [wants for extra, wants in project["optional-dependencies"].items() if extra not in {"bench", "dev"}]
    found: dict[str, str] = {}
    for requirement in (*project["dependencies"], *(each for wants in extras for each in wants)):
        if requirement.startswith(f"{project['name']}["):
            continue
        floor = _FLOOR.fullmatch(requirement)
        if floor is None or found.setdefault(floor[1], floor[2]) != floor[2]:
            raise ValueError(f"{requirement}: expected NAME>=VERSION, the same wherever it is wanted")
    return found


if __name__ == "__main__":
    for name, version in floors(Path("pyproject.toml").read_text(encoding="utf-8")).items():
        print(f"{name}=={version}")
