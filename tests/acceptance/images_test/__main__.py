"""Builds the CPU images, runs the single container, and installs the chart with the Kubernetes guide's commands.

It needs root, Debian's buildah, bubblewrap, debootstrap and iproute2, and the programs from `make images-test`.
The control plane is real. A test kubelet runs each container as rendered, and the init containers download the demo
model. The output lists what stood in for what. The guide's values for SmolLM3-3B with a draft model and a learner
follow, online and offline. They need 13 GB of disk, and --quick skips them.

The single container, and an install with only a repository and a model, must choose a draft model for SmolLM2-360M and
accept some of its tokens.

Other bars: `helm test`, the SDK and HTTP get answers; the trace in Jaeger names the model of each token; the workers
use native kernels; and every service passes its probes, fits its memory limit and stops cleanly on SIGTERM.
"""

import os
import re
import shutil
import sys
import tempfile
from argparse import Namespace
from collections.abc import Mapping
from contextlib import ExitStack, closing
from pathlib import Path

from paceline.engine.loader.resolver import DEMO_MODEL_ID

from bench.lib import stats
from bench.lib.arguments import base_parser
from bench.lib.progress import log_elapsed
from bench.lib.report import benchmark_run
from tests.acceptance.images_test import checks
from tests.acceptance.images_test.build import (
    DEBIAN_RELEASE,
    SERVICES,
    Builder,
    Image,
    local_torch_folder,
    pip_settings,
)
from tests.acceptance.images_test.cluster import Cluster
from tests.acceptance.images_test.guide_values import GUIDE, check_guide_values
from tests.acceptance.images_test.model_only import check_model_only
from tests.acceptance.images_test.single_container import check_single_container
from tests.deploy.helm import find_tool

REQUIRED_PROGRAMS = {
    "apt-get install buildah bubblewrap debootstrap iproute2": ("buildah", "bwrap", "debootstrap", "ip"),
    "make .tools/helm .tools/fleet .tools/jaeger": ("helm", "kubectl", "etcd", "kube-apiserver", "jaeger-all-in-one"),
}


def require_programs() -> None:
    if os.geteuid():
        raise SystemExit("images_test must run as root, because it mounts images and creates namespaces.")
    for remedy, programs in REQUIRED_PROGRAMS.items():
        if missing := [name for name in programs if not find_tool(name)]:
            raise SystemExit(f"images_test needs {', '.join(missing)}. Run `{remedy}`.")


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


def guide_commands() -> str:
    """Return the guide's first block of commands, without the one that builds and pushes."""
    block = re.findall(r"(?s)```sh\n(.*?)```", GUIDE.read_text())[0]
    return re.sub(r"(?m)^.*docker buildx.*\n", "", block)


def install_and_check(folder: Path, images: Mapping[str, Image], stack: ExitStack, *, quick: bool) -> bool:
    print("\nstand-in for a node: bubblewrap and a bridge, without cgroups, seccomp or network policies")
    print("stand-in for the Valkey image: the Valkey server in the router image")
    print("stand-in for the Jaeger 2 image: Jaeger 1 behind a relay from OTLP to Zipkin")
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    commands = guide_commands()
    (repository,) = re.findall(r"export REPOSITORY=(\S+)", commands)
    log_elapsed("installing the chart")
    cluster = Cluster(folder, images, repository, stack)
    output = cluster.shell(commands)
    api_key = cluster.api_key(output)
    bars = {"the guide's `helm test` prints an answer:": bool(re.search(rf"(?m)^{DEMO_MODEL_ID}: \S", output))}
    log_elapsed("sending requests")
    response = checks.generate(cluster, api_key)
    bars |= checks.check_answers(cluster, api_key, response)
    bars |= checks.check_trace(cluster, api_key, response)
    bars |= checks.check_redis(cluster, api_key)
    for service in SERVICES:
        bars |= checks.check_container(service, cluster.pod(service), images[service])
    met = stats.bars(bars | checks.check_stop(cluster))
    met &= stats.bars(check_model_only(cluster, repository))
    return (quick or stats.bars(check_guide_values(cluster, folder, repository))) and met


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
        met &= install_and_check(folder / "cluster", images, stack, quick=arguments.quick)
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
