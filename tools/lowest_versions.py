"""The oldest versions that pyproject.toml allows, as constraints for pip: what ``make lowest`` installs and tests.

The extras `bench` and `dev` are omitted, because users do not install them, and so is `vllm`, which `make vllm` tests.
"""

import re
import tomllib
from pathlib import Path

_OMITTED = {"bench", "dev", "vllm"}
_FLOOR = re.compile(r"([A-Za-z0-9._-]+)(?:\[[a-z,]+\])?>=([0-9.]+)(?:,<[0-9.]+)?")


def floors(pyproject: str) -> dict[str, str]:
    """Return the lowest allowed version of each distribution. Raises ValueError for a requirement that has none."""
    project = tomllib.loads(pyproject)["project"]
    extras = [items for extra, items in project["optional-dependencies"].items() if extra not in _OMITTED]
    found: dict[str, str] = {}
    for requirement in (*project["dependencies"], *(item for items in extras for item in items)):
        if requirement.startswith(f"{project['name']}["):
            continue
        floor = _FLOOR.fullmatch(requirement)
        if floor is None or found.setdefault(floor[1], floor[2]) != floor[2]:
            raise ValueError(f"{requirement}: expected NAME>=VERSION, with the same version in every extra")
    return found


if __name__ == "__main__":
    for name, version in floors(Path("pyproject.toml").read_text(encoding="utf-8")).items():
        print(f"{name}=={version}")
