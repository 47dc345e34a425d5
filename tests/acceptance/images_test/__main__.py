"""Builds the CPU images from the Dockerfile, and runs the single container.

It needs root, and Debian's buildah, bubblewrap and debootstrap. The container must download SmolLM2-360M, choose a
draft model for it, accept some of its tokens, use native kernels and stop cleanly on SIGTERM. `make kubernetes` runs
the other images.
"""

import os
import sys
import tempfile
from argparse import Namespace
from contextlib import ExitStack, closing
from pathlib import Path

from bench.lib import stats
from bench.lib.arguments import base_parser
from bench.lib.report import benchmark_run
from tests.acceptance.images_test.build import (
    DEBIAN_RELEASE,
    Builder,
    Image,
    local_torch_folder,
    pip_settings,
)
from tests.acceptance.images_test.single_container import check_single_container
from tests.deploy.helm import find_tool

REQUIRED_PROGRAMS = ("buildah", "bwrap", "debootstrap")


def require_programs() -> None:
    if os.geteuid():
        raise SystemExit("images_test must run as root, because it mounts images and creates namespaces.")
    if missing := [name for name in REQUIRED_PROGRAMS if not find_tool(name)]:
        raise SystemExit(
            f"images_test needs {', '.join(missing)}. Run `apt-get install buildah bubblewrap debootstrap`."
        )


def build(folder: Path, arguments: Namespace, stack: ExitStack) -> dict[str, Image]:
    builder, settings = stack.enter_context(closing(Builder(folder))), pip_settings()
    torch_folder = arguments.torch_wheels or local_torch_folder(settings)
    options = builder.package_sources(settings, torch_folder)
    if arguments.cuda:
        print("the workers have PyPI's CUDA build of torch, and run it on the CPU")
        options.append("--build-arg=DEVICE=cuda")
    elif torch_folder:
        print("stand-in for PyTorch's index: a local wheel of the CPU build")
    if not arguments.pull:
        print(f"stand-in for the Python base images: Debian {DEBIAN_RELEASE} from debootstrap, with this Python")
        options += builder.stand_in_bases(arguments.debian_mirror)
    images = builder.images(options)
    for service, image in images.items():
        print(f"{service} image: {image.size_bytes / 1e6:.0f} MB unpacked", flush=True)
    return images


def main() -> int:
    options = base_parser(__doc__)
    options.add_argument(
        "--pull", action="store_true", help="pull the Dockerfile's base images instead of making stand-ins"
    )
    options.add_argument("--debian-mirror", metavar="URL", help="mirror for the stand-ins (default: debootstrap's)")
    options.add_argument(
        "--torch-wheels",
        type=Path,
        metavar="FOLDER",
        help="folder with the CPU build of torch (default: one of pip's find-links, or else PyTorch's index)",
    )
    options.add_argument("--cuda", action="store_true", help="build with PyPI's torch instead of the CPU build")
    options.add_argument("--keep", type=Path, metavar="FOLDER", help="keep logs and layers here, and reuse the layers")
    with benchmark_run(options) as arguments, ExitStack() as stack:
        require_programs()
        folder = Path(arguments.keep or stack.enter_context(tempfile.TemporaryDirectory())).resolve() / "images-test"
        folder.mkdir(0o700, parents=True, exist_ok=True)
        images = build(folder, arguments, stack)
        met = stats.bars(check_single_container(folder / "container", images["serve"]))
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
