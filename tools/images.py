"""What the images hold, without building them: their Python packages as they are installed here, and what these weigh.

The base image is not counted, nor CUDA unless this torch has it. With ``--sbom`` each list is written as CycloneDX too;
``docker buildx bake`` attaches one that has the base image's packages as well.
"""

from __future__ import annotations

import json
import re
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement

from bench.lib.arguments import base_parser
from bench.lib.report import benchmark_run

ROOT = Path(__file__).parents[1]


def closure(wanted: str) -> dict[str, metadata.Distribution]:
    """All that pip installs for a requirement."""
    found, seen, todo = {}, set(), [Requirement(wanted)]
    while todo:
        asked = todo.pop()
        package = metadata.distribution(asked.name)
        found[package.name] = package
        for extra in ("", *asked.extras):
            if (package.name, extra) not in seen:
                seen.add((package.name, extra))
                needs = map(Requirement, package.requires or ())
                todo += [each for each in needs if each.marker is None or each.marker.evaluate({"extra": extra})]
    return found


def megabytes(package: metadata.Distribution) -> float:
    """Of its files; ours lie in the checkout."""
    ours = package.name == "paceline"
    paths = (ROOT / "services").rglob("*") if ours else (Path(each.locate()) for each in package.files or ())
    return sum(path.stat().st_size for path in paths if path.is_file()) / 1e6


def sbom(packages: dict[str, metadata.Distribution]) -> str:
    components = [
        {"type": "library", "name": name, "version": each.version, "purl": f"pkg:pypi/{name.lower()}@{each.version}"}
        for name, each in sorted(packages.items())
    ]
    return json.dumps({"bomFormat": "CycloneDX", "specVersion": "1.6", "components": components}, indent=1)


def main() -> None:
    options = base_parser(__doc__)
    options.add_argument("--sbom", type=Path, metavar="FOLDER", help="write STAGE.cdx.json there")
    with benchmark_run(options) as arguments:
        stages = (ROOT / "deploy/docker/Dockerfile").read_text()
        for stage, extras in re.findall(r"(?s)FROM base AS (\w+).*?whl\)(\[.*?\])", stages):
            packages = closure(f"paceline{extras}")
            sizes = sorted(((megabytes(each), name) for name, each in packages.items()), reverse=True)
            largest = ", ".join(f"{name} {size:.0f}" for size, name in sizes[:4])
            print(f"{stage}: {len(packages)} packages, {sum(size for size, _ in sizes):.0f} MB: {largest}, …")
            if arguments.sbom:
                arguments.sbom.mkdir(parents=True, exist_ok=True)
                (arguments.sbom / f"{stage}.cdx.json").write_text(sbom(packages))


if __name__ == "__main__":
    main()
