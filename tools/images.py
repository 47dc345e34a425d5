"""Estimates the size of each container image from the Python packages installed here, without building it.

The base image is not counted, nor is CUDA unless the installed torch has it. The vLLM verifier is left out, as nearly
all of it is its base image. ``--sbom`` also writes each package list as CycloneDX; ``docker buildx bake`` attaches an
SBOM that includes the base image.
"""

import json
import re
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement

from bench.lib.arguments import base_parser
from bench.lib.report import benchmark_run

ROOT = Path(__file__).parents[1]


def closure(requirement: str) -> dict[str, metadata.Distribution]:
    """Return the distributions that pip installs for a requirement."""
    found, seen, todo = {}, set(), [Requirement(requirement)]
    while todo:
        current = todo.pop()
        package = metadata.distribution(current.name)
        found[package.name] = package
        for extra in ("", *current.extras):
            if (package.name, extra) not in seen:
                seen.add((package.name, extra))
                needs = map(Requirement, package.requires or ())
                todo += [need for need in needs if need.marker is None or need.marker.evaluate({"extra": extra})]
    return found


def megabytes(package: metadata.Distribution) -> float:
    """Return the size of a distribution's files. Paceline's are in the checkout."""
    ours = package.name == "paceline"
    paths = (ROOT / "services").rglob("*") if ours else (Path(file.locate()) for file in package.files or ())
    return sum(path.stat().st_size for path in paths if path.is_file()) / 1e6


def sbom(packages: dict[str, metadata.Distribution]) -> str:
    components = [
        {"type": "library", "name": name, "version": item.version, "purl": f"pkg:pypi/{name.lower()}@{item.version}"}
        for name, item in sorted(packages.items())
    ]
    return json.dumps({"bomFormat": "CycloneDX", "specVersion": "1.6", "components": components}, indent=1)


def main() -> None:
    options = base_parser(__doc__)
    options.add_argument("--sbom", type=Path, metavar="FOLDER", help="write STAGE.cdx.json into this folder")
    with benchmark_run(options) as arguments:
        stages = (ROOT / "deploy/docker/Dockerfile").read_text()
        for stage, extras in re.findall(r"(?s)FROM base AS (\w+).*?whl\)(\[.*?\])", stages):
            packages = closure(f"paceline{extras}")
            sizes = sorted(((megabytes(item), name) for name, item in packages.items()), reverse=True)
            largest = ", ".join(f"{name} {size:.0f}" for size, name in sizes[:4])
            print(f"{stage}: {len(packages)} packages, {sum(size for size, _ in sizes):.0f} MB: {largest}, …")
            if arguments.sbom:
                arguments.sbom.mkdir(parents=True, exist_ok=True)
                (arguments.sbom / f"{stage}.cdx.json").write_text(sbom(packages))


if __name__ == "__main__":
    main()
