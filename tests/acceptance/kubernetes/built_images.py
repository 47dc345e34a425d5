"""Builds a checkout's images from its Dockerfile. Layers are cached between runs."""

import re
import shutil
import tempfile
import zipfile
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from importlib import metadata
from pathlib import Path

from paceline.engine.loader.cache_folder import cache_root

from tests.acceptance.images_test.build import SERVICES, Builder, pip_settings
from tests.deploy.helm import CHART, ROOT, ToolError
from tests.node.images import app_version
from tests.node.layout import TORCH

CACHE = cache_root().absolute() / "bench/images"
_GPU_PACKAGES = re.compile(r"nvidia|cuda|triton")


@contextmanager
def exported(checkouts: Mapping[str, Path]) -> Iterator[Path]:
    """Yield an OCI layout with each checkout's images, under the repository that is its key."""
    CACHE.mkdir(0o700, parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=CACHE) as folder:
        for repository, checkout in checkouts.items():
            _build(checkout, repository, Path(folder))
        yield Path(folder)


def _build(checkout: Path, repository: str, layout: Path) -> None:
    if missing := [name for name in ("buildah", "debootstrap") if not shutil.which(name)]:
        raise ToolError(f"Building the images needs `apt-get install {' '.join(missing)}`; or pass --from-source.")
    label, version = repository.rpartition("/")[2], app_version(checkout / CHART.relative_to(ROOT))
    with closing(Builder(CACHE)) as builder:
        options = builder.package_sources(pip_settings(), _write_torch_wheel(CACHE / "torch"))
        options += builder.stand_in_bases(None)
        builder.build("wheel", checkout, options, label)  # the tag keeps its compiled kernels from being pruned
        for service in SERVICES:
            builder.export(
                builder.build(service, checkout, options, label), layout, f"{repository}/{service}:{version}"
            )
        builder.prune()


def _write_torch_wheel(folder: Path) -> Path:
    """Write a wheel with torch's requirements that only points to the node's mount of this environment's torch.

    PyPI's build takes 6 GB, which the builder and the node would store three times for each release.
    """
    torch = metadata.distribution("torch")
    version = torch.version.partition("+")[0]
    requirements = [f"Requires-Dist: {line}\n" for line in torch.requires or () if not _GPU_PACKAGES.match(line)]
    info = f"torch-{version}.dist-info"
    folder.mkdir(exist_ok=True)
    with zipfile.ZipFile(folder / f"torch-{version}-py3-none-any.whl", "w") as wheel:
        wheel.writestr("torch.pth", f"{TORCH}\n")
        wheel.writestr(
            f"{info}/METADATA", f"Metadata-Version: 2.1\nName: torch\nVersion: {version}\n{''.join(requirements)}"
        )
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{info}/RECORD", "")
    return folder
