"""Builds the images from the Dockerfile with buildah, in a store of their own."""

import ast
import json
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import psutil

from bench.lib.progress import log_elapsed
from tests.deploy.helm import ROOT, ToolError

SERVICES = ("router", "verifier", "draft")
STAGES = (*SERVICES, "serve")
BASES = Path(__file__).with_name("bases.Dockerfile")
DEBIAN_RELEASE = "bookworm"
TIMEOUT_S = 3600.0  # for one command
_INHERITED_PIP_SETTINGS = ("index-url", "trusted-host", "proxy", "timeout", "default-timeout")


@dataclass(frozen=True, slots=True)
class Image:
    root: Path
    environment: Mapping[str, str]
    user: str
    entrypoint: Sequence[str]

    @property
    def size_bytes(self) -> int:
        return int(subprocess.check_output(["du", "--summarize", "--bytes", self.root], timeout=TIMEOUT_S).split()[0])


def pip_settings() -> dict[str, str]:
    """Return the settings that `pip install` has on this machine."""
    listing = subprocess.check_output([sys.executable, "-m", "pip", "config", "list"], text=True, timeout=TIMEOUT_S)
    entries = [line.split("=", 1) for line in listing.splitlines()]
    return {
        key.removeprefix(section): ast.literal_eval(value)
        for section in ("global.", "install.", ":env:.")  # in rising precedence
        for key, value in entries
        if key.startswith(section)
    }


def local_torch_folder(settings: Mapping[str, str]) -> Path | None:
    """Return the first folder of pip's ``find-links`` that has a CPU build of torch for this Python."""
    wheels = f"torch-*+cpu-cp{sys.version_info.major}{sys.version_info.minor}-*.whl"
    folders = (Path(link.removeprefix("file://")) for link in settings.get("find-links", "").split())
    return next((folder for folder in folders if any(folder.glob(wheels))), None)


class Builder:
    """Keeps its layers and its log in ``folder``. buildah takes the storage driver from $STORAGE_DRIVER, if set."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._buildah = ("buildah", f"--root={folder}/layers", f"--runroot={folder}/run")

    def stand_in_bases(self, mirror: str | None) -> list[str]:
        """Make base images from Debian's packages and this Python. Returns the build options that select them."""
        if sys.base_prefix == "/usr":
            raise ToolError("The stand-ins cannot copy the system's Python. Use one in its own folder, or pass --pull.")
        context = self._folder / "bases"
        if not (context / "debian").exists():
            log_elapsed("running debootstrap")
            shutil.rmtree(context, ignore_errors=True)
            context.mkdir()
            self._run("debootstrap", "--variant=minbase", DEBIAN_RELEASE, context / "partial", *filter(None, [mirror]))
            shutil.rmtree(context / "partial/var/cache/apt")
            installed = shutil.ignore_patterns("site-packages", "pip", "pip3*")  # ensurepip writes them for the image
            shutil.copytree(sys.base_prefix, context / "python", symlinks=True, ignore=installed)
            (context / "partial").rename(context / "debian")
        return [
            f"--build-arg={argument}={self._build(BASES, stage, context)}"
            for argument, stage in (("PYTHON_IMAGE", "runtime"), ("BUILDER_IMAGE", "builder"))
        ]

    def package_sources(self, settings: Mapping[str, str], torch_folder: Path | None) -> list[str]:
        """Return build options that give pip this machine's index. Being mounts, they leave no setting in an image."""
        inherited = {name: settings[name] for name in _INHERITED_PIP_SETTINGS if name in settings}
        config = self._folder / "pip.conf"
        options = [f"--volume={config}:/etc/pip.conf:ro"]
        if "cert" in settings:
            inherited["cert"] = "/run/pip.crt"
            options.append(f"--volume={settings['cert']}:/run/pip.crt:ro")
        if torch_folder:
            options.append(f"--volume={torch_folder.resolve()}:/run/torch:ro")
            options.append("--build-arg=TORCH_CPU_SOURCE=--no-index --find-links /run/torch")
        config.touch(0o600)  # an index's URL may contain a password
        config.write_text("[global]\n" + "".join(f"{name} = {value}\n" for name, value in inherited.items()))
        return options

    def images(self, options: Sequence[str]) -> dict[str, Image]:
        """Build each image, and mount it until ``close``."""
        return {name: self.mount(self.build(name, ROOT, options)) for name in STAGES}

    def build(self, stage: str, checkout: Path, options: Sequence[str], label: str = "latest") -> str:
        """Build one stage of a checkout's Dockerfile, and return the image's tag."""
        return self._build(checkout / "deploy/docker/Dockerfile", stage, checkout, options, label)

    def export(self, tag: str, layout: Path, name: str) -> None:
        """Add an image to an OCI layout, which stores shared layers once."""
        self._run(*self._buildah, "push", "--compression-level=1", tag, f"oci:{layout}:{name}")

    def prune(self) -> None:
        """Delete the layers that no tagged image uses."""
        self._query("rmi", "--prune")

    def close(self) -> None:
        """Unmount everything in the folder, including what a failed build has left, so that it can be deleted."""
        self._query("rm", "--all")
        for mount in reversed(psutil.disk_partitions(all=True)):
            if self._folder in Path(mount.mountpoint).parents:
                self._run("umount", "--lazy", mount.mountpoint)

    def mount(self, tag: str) -> Image:
        config = json.loads(self._query("inspect", "--type=image", tag))["OCIv1"]["config"]
        root = Path(self._query("mount", self._query("from", "--pull-never", tag)))
        environment = dict(pair.split("=", 1) for pair in config["Env"])
        return Image(root, environment, config.get("User", ""), config.get("Entrypoint", ()))

    def _build(
        self, dockerfile: Path, stage: str, context: Path, options: Sequence[str] = (), label: str = "latest"
    ) -> str:
        tag = f"localhost/paceline/{stage}:{label}"
        log_elapsed(f"building {tag}")
        selection = f"--file={dockerfile}", f"--target={stage}", f"--tag={tag}"
        self._run(*self._buildah, "build", "--isolation=chroot", "--layers", *selection, *options, context)
        return tag

    def _query(self, *arguments: str) -> str:
        return subprocess.check_output([*self._buildah, *arguments], text=True, timeout=TIMEOUT_S).strip()

    def _run(self, *command: str | Path) -> None:
        """Raises ToolError with the end of the log if the command fails."""
        with (path := self._folder / "build.log").open("ab") as log:
            result = subprocess.run(command, stdout=log, stderr=log, timeout=TIMEOUT_S, check=False)
        if result.returncode:
            raise ToolError("\n".join(path.read_text(errors="replace").splitlines()[-30:]))
