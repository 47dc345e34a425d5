"""Images of a few links, which run this machine's programs and the checkout's source from the node's mounts."""

import hashlib
import io
import json
import platform
import sys
import tarfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path, PurePosixPath

import yaml

from tests.node.configuration import PAUSE_IMAGE
from tests.node.layout import ROOT, TOOLS

REPOSITORY = "localhost/checkout"
"""The services' images under this repository run the checkout as it is when a container starts."""
PROMETHEUS_IMAGE = "docker.io/prom/prometheus:v3.5.0"
CHART = ROOT / "deploy/helm/paceline"
_PYTHON = f"python{sys.version_info.major}.{sys.version_info.minor}"
_SOURCE = "/machine/checkout"
_ENVIRONMENT = {
    "PATH": "/opt/venv/bin:/usr/bin:/machine/tools/kubernetes/bin",
    "LD_LIBRARY_PATH": "/machine/python/lib",
    "PYTHONPATH": f"{_SOURCE}/services:{_SOURCE}/clients/python:{_SOURCE}",
    "PYTHONUNBUFFERED": "1",
    "GRPC_VERBOSITY": "ERROR",
}

Files = Mapping[str, bytes | PurePosixPath]
"""The contents of each file, or the target of a link."""


def _tar(files: Files) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            member.mode = 0o755
            if isinstance(content, bytes):
                member.size = len(content)
                archive.addfile(member, io.BytesIO(content))
            else:
                member.type, member.linkname = tarfile.SYMTYPE, str(content)
                archive.addfile(member)
    return buffer.getvalue()


def _image(names: Sequence[str], files: Files, entrypoint: Sequence[str]) -> bytes:
    """Return an image of one layer, in the format of `docker save`."""
    layer = _tar(files)
    environment = [f"{name}={value}" for name, value in _ENVIRONMENT.items()]
    config = {
        "os": "linux",
        "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()],
        "config": {"User": "10001:10001", "Env": environment, "Entrypoint": entrypoint},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    manifest = [{"RepoTags": names, "Config": "config", "Layers": ["layer"]}]
    return _tar({"layer": layer, "config": json.dumps(config).encode(), "manifest.json": json.dumps(manifest).encode()})


def _linked_system() -> Files:
    links = {name: f"machine/usr/{name}" for name in ("bin", "lib", "lib64")} | {
        "usr": "machine/usr",
        "opt/venv/bin/python": f"/machine/python/bin/{_PYTHON}",
        f"opt/venv/lib/{_PYTHON}/site-packages": "/machine/packages",
        "opt/paceline/drafters": f"{_SOURCE}/services/paceline/drafters/shipped",
    }
    return {name: PurePosixPath(target) for name, target in links.items()} | {
        "etc/passwd": b"paceline:x:10001:10001::/tmp:/bin/sh\n",
        "etc/ssl/certs/ca-certificates.crt": Path("/etc/ssl/certs/ca-certificates.crt").read_bytes(),
        "opt/venv/pyvenv.cfg": b"home = /machine/python/bin\n",
        "opt/venv/bin/paceline": b'#!/bin/sh\nexec python -m paceline.cli.main "$@"\n',
    }


def app_version(chart: Path = CHART) -> str:
    return str(yaml.safe_load((chart / "Chart.yaml").read_text())["appVersion"])


def archives() -> Iterator[bytes]:
    """Yield the images that a new node has. Those of other projects get the names that the chart would pull."""
    yield _image([PAUSE_IMAGE], {"pause": (TOOLS / "containerd/bin/catatonit").read_bytes()}, ["/pause", "-P"])
    system, values = _linked_system(), yaml.safe_load((CHART / "values.yaml").read_text())
    services = [f"{REPOSITORY}/{name}:{app_version()}" for name in ("router", "verifier", "draft")]
    yield _image(services, system, ["python"])
    yield _image([values["redis"]["image"]], system, ["valkey-server"])
    yield _image([values["jaeger"]["image"]], system, ["env", "TMPDIR=/dev/shm", "python", "-m", "tests.node.jaeger"])
    yield _image([PROMETHEUS_IMAGE], system, ["prometheus"])
