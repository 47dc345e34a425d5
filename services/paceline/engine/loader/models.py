"""Model names to local folders. Imports neither torch nor transformers: the command line uses it too.

A name is ``demo``, a folder, a GGUF file or a Hugging Face id, each with ``@layers=N`` to keep only the first N layers.
What has to be made (the demo model, other formats converted to safetensors) is made once, in a cache folder, under a
lock, and moved into place whole.
"""

from __future__ import annotations

import contextlib
import fcntl
import gc
import hashlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from paceline.engine.loader.model_files import BESIDE, beside, pickled_files
from paceline.types.errors import InvalidRequest, PacelineError, Unavailable

Progress = Callable[[str], None]

DEMO = "demo"
DEMO_MODEL_ID = "SmolLM2-135M-Instruct"
DEMO_REPOSITORY = f"HuggingFaceTB/{DEMO_MODEL_ID}"  # its authors' (Apache-2.0)
DEMO_REVISION = "12fd25f77366fa6b3b4b768ec3050bf629380bac"  # the shipped drafter names the fingerprint of these weights
DEMO_SAMPLING = {"temperature": 0.2, "top_p": 0.9}  # as its authors recommend; its files don't say so

_LAYERS = "@layers="
_COUNT = re.compile(r"[1-9][0-9]{0,5}")
_HUB_ID = re.compile(r"\w[\w.-]*/\w[\w.-]*", re.ASCII)  # ./here and ../there are folders
_SHARD = re.compile(r"(.+)-(\d{5})-of-(\d{5})\.gguf")
_CONVERSION = "3"  # of what convert.py makes: another number makes it anew
_REFUSED = 3  # exit code of a program that found a model at fault
_LOCK_TIMEOUT_S = 1800.0
_TOOL_TIMEOUT_S = 1800.0
_CHUNK_BYTES = 1 << 22
_FULL_BYTES = 1 << 24  # a disk with less room than this is full


@dataclass(frozen=True, slots=True)
class ModelName:
    """A model name taken apart."""

    base: str
    layers: int | None = None  # first layers kept; None keeps all

    @property
    def suffix(self) -> str:
        return "" if self.layers is None else f"{_LAYERS}{self.layers}"

    @property
    def model_id(self) -> str:
        """The name tokens are attributed to."""
        if self.base == DEMO:
            return DEMO_MODEL_ID + self.suffix
        path, name = _path(self.base), self.base
        if os.path.isdir(path):
            name = path.resolve().name
        elif path.suffix == ".gguf":
            split = _SHARD.fullmatch(path.name)
            name = split[1] if split else path.stem
        return name.encode(errors="replace").decode() + self.suffix  # of files, names need not be text


@dataclass(frozen=True, slots=True)
class LocalModel:
    """A model on this machine's disk."""

    folder: Path
    model_id: str
    layers: int | None = None
    sampling: Mapping[str, float] = field(default_factory=dict)  # options to recommend, where the folder has none


def parse(name: str) -> ModelName:
    """Take a model name apart; what lies under the whole name is meant by it. Raises InvalidRequest for a malformed
    ``@layers=N``."""
    base, mark, count = name.rpartition(_LAYERS)
    if not mark or os.path.exists(_path(name)):  # no error if it cannot be a path
        return ModelName(name)
    if not base or not _COUNT.fullmatch(count):
        raise InvalidRequest("model", expected=f"NAME or NAME{_LAYERS}N with N >= 1", got=name)
    return ModelName(base, int(count))


def _path(name: str) -> Path:
    """A name as a path. Somebody's home it begins with (``~``) is spelt out, if there is one."""
    return Path(os.path.expanduser(name))


def cache_root() -> Path:
    """Where Paceline keeps what it fetched: $PACELINE_HOME, else ``paceline`` in the user's cache folder."""
    home = os.environ.get("PACELINE_HOME")
    if home:
        return _path(home)
    return _path(os.environ.get("XDG_CACHE_HOME") or "~/.cache") / "paceline"


def resolve(name: str, progress: Progress | None = None) -> LocalModel:
    """The local folder of a model, fetched if it is not here yet.

    Raises InvalidRequest for a name that cannot be a model, Unavailable if it cannot be fetched now.
    """
    parsed = parse(name)
    sampling = DEMO_SAMPLING if parsed.base == DEMO else {}
    folder = _folder_of(parsed.base, progress or (lambda line: None))
    return LocalModel(folder, parsed.model_id, parsed.layers, sampling)


def fetch(name: str, progress: Progress | None = None) -> Path:
    """Make a model available on this machine and return its folder; see ``resolve``."""
    return resolve(name, progress).folder


def _folder_of(base: str, say: Progress) -> Path:
    path = _path(base)
    if base == DEMO:
        return built(demo_folder(), lambda staging: _fetch_demo(staging, say), say)
    if base and os.path.isdir(path):  # no name is not the working directory's
        return _with_safetensors(path, say)
    if os.path.isfile(path):
        return _fetch_gguf(path, say)
    if _HUB_ID.fullmatch(base):
        return _with_safetensors(_fetch_hub(base, say), say)
    raise InvalidRequest(
        "model", expected="`demo`, a model folder, a .gguf file or a Hugging Face id (owner/name)", got=base
    )


def keep(path: Path, content: bytes) -> None:
    """Write a file of the cache, whole or not at all: a cache that can't be written to costs time, no more."""
    staged = path.with_name(f".{path.name}.{os.getpid()}")
    with contextlib.suppress(OSError):
        path.parent.mkdir(parents=True, exist_ok=True)
        try:
            staged.write_bytes(content)
            staged.replace(path)
        finally:
            staged.unlink(missing_ok=True)


def _free(folder: Path) -> int:
    return shutil.disk_usage(folder).free


def built(
    target: Path, build: Callable[[Path], Path], say: Progress, free_bytes: Callable[[Path], int] = _free
) -> Path:
    """``target``, built first if it is missing. ``build`` gets a staging folder and returns the finished one in it.

    Raises what ``build`` raises, and Unavailable if nothing can be written there or the disk is full.
    """
    if target.is_dir():
        return target
    try:
        for folder in (*reversed(target.parent.parents), target.parent):
            folder.mkdir(mode=0o755, exist_ok=True)  # whatever the umask: code is loaded from there
        target.with_name(f".{target.name}.lock").touch()
    except OSError as error:
        raise Unavailable(f"{error}; name a folder that can be written to in PACELINE_HOME") from error
    with _lock(target.with_name(f".{target.name}.lock"), say):
        if target.is_dir():  # another process was faster
            return target
        with tempfile.TemporaryDirectory(prefix=f".{target.name}.", dir=target.parent) as staging:
            try:
                build(Path(staging)).replace(target)
            except (PacelineError, OSError) as error:  # whoever wrote, a full disk is what to tell of
                if free_bytes(target.parent) >= _FULL_BYTES:
                    raise
                hint = "free some room, or name a folder on another disk in PACELINE_HOME"
                raise Unavailable(f"{target.parent}: the disk is full; {hint}") from error
    return target


@contextlib.contextmanager
def _lock(path: Path, say: Progress) -> Iterator[None]:
    """Hold a lock file; it is freed even if the process is killed. Raises Unavailable if it stays taken."""
    deadline = time.monotonic() + _LOCK_TIMEOUT_S
    with path.open("w") as file:
        told = False
        while True:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                if time.monotonic() > deadline:
                    raise Unavailable(f"{path}: another process has held this lock for too long") from None
                if not told:
                    say("waiting for another process that prepares the same model")
                told = True
                time.sleep(0.2)
        yield


def demo_folder() -> Path:
    """Where the demo model lies once it is fetched. From then on no hub is asked about it."""
    return cache_root() / "models" / f"{DEMO}-{DEMO_REVISION[:12]}"


def _fetch_demo(staging: Path, say: Progress) -> Path:
    say(f"downloading {DEMO_MODEL_ID} (270 MB)")
    folder = _fetch_hub(DEMO_REPOSITORY, say, revision=DEMO_REVISION, into=staging / "model")
    shutil.rmtree(folder / ".cache", ignore_errors=True)  # the hub's notes on the download
    return folder


def _fetch_gguf(path: Path, say: Progress) -> Path:
    if path.suffix != ".gguf":
        raise InvalidRequest("model", expected="a .gguf file or a folder", got=str(path))
    return _converted("gguf", path, gguf_shards(path), say)


def gguf_shards(path: Path) -> list[Path]:
    """All files of a GGUF model, of which one is named. Raises InvalidRequest if another is missing."""
    if path.is_symlink() and not _SHARD.fullmatch(path.name):  # the others lie where it points to
        path = path.resolve()
    split = _SHARD.fullmatch(path.name)
    if split is None:
        return [path]
    count = int(split[3])
    files = [path.with_name(f"{split[1]}-{number:05}-of-{count:05}.gguf") for number in range(1, count + 1)]
    if path not in files:
        return [path]
    for file in files:
        if not file.is_file():
            raise InvalidRequest("model", expected=f"all {count} files of {split[1]}", got=f"no {file.name}")
    return files


def _with_safetensors(folder: Path, say: Progress) -> Path:
    """A model's folder itself, or one made of it if its weights are pickled."""
    pickled = pickled_files(folder)
    return _converted("pickled", folder, [*pickled, *beside(folder)], say) if pickled else folder


def _converted(verb: str, source: Path, files: list[Path], say: Progress) -> Path:
    """The folder of safetensors made of these files, which are all that goes into it."""
    say(f"hashing {source.name}")
    digest = hashlib.sha256(_CONVERSION.encode())
    for file in files:
        digest.update(os.fsencode(file.name) + f" {_sha256(file)}".encode())
    target = cache_root() / "models" / f"{verb}-{digest.hexdigest()[:32]}"
    return built(target, lambda staging: _convert(verb, source, staging / "model", say), say)


def _convert(verb: str, source: Path, target: Path, say: Progress) -> Path:
    say(f"converting {source.name} to safetensors (half a minute for a small model)")
    convert(verb, source, target)
    return target


def convert(verb: str, source: Path, target: Path) -> None:
    """Have convert.py write a folder; raises what ``run_reader`` raises."""
    run_reader("convert", source, [verb, str(source), str(target)])


def run_reader(module: str, source: Path, arguments: list[str]) -> None:
    """Run one of the engine's programs that read a model with transformers, which ends with ``exit_code``.

    Raises InvalidRequest, with its words, for a model that is at fault, else Unavailable if it fails.
    """
    failure = f"cannot read {source}"
    done = _run([sys.executable, "-m", f"paceline.engine.loader.{module}", *arguments], failure)
    if done.returncode == _REFUSED:
        raise InvalidRequest("model", expected="one that can be read whole", got=str(source), hint=_words(done, 1))
    if done.returncode != 0:
        raise Unavailable(f"{failure}\n{_words(done)}")


def exit_code(read: Callable[[], object]) -> int:
    """Read a model; if it is at fault, the last line on stderr says why."""
    try:
        read()
    except Exception as error:  # noqa: BLE001  # libraries may raise anything over a broken file
        words = str(error) if isinstance(error, PacelineError) else f"{type(error).__name__}: {error}"
        sys.stderr.write("\n" + " ".join(words.split()) + "\n")  # whatever progress bar was there
        return _REFUSED
    return 0


def _fetch_hub(repo: str, say: Progress, *, revision: str | None = None, into: Path | None = None) -> Path:
    """A model's folder: ``into``, or else in the hub's own cache."""
    from huggingface_hub import snapshot_download  # noqa: PLC0415  # only needed for hub ids, and slow to import

    say(f"looking up {repo} on the Hugging Face hub")
    download = partial(snapshot_download, repo, revision=revision, local_dir=into)
    try:
        folder = Path(download(allow_patterns=["*.safetensors", *BESIDE]))
        if not any(folder.glob("*.safetensors")):  # older models are pickled
            folder = Path(download(allow_patterns=["pytorch_model*.bin", *BESIDE]))
        gc.collect()  # the hub client's progress bars redraw over later output until they are collected
        return folder
    except (OSError, ValueError) as error:  # the hub's own errors are both
        reason = str(error).strip().splitlines()[0] if str(error).strip() else type(error).__name__
        raise Unavailable(
            f"model {repo} is neither in the local Hugging Face cache nor reachable on the hub ({reason}); "
            "download it where there is a network, or name a folder"
        ) from error


def run_tool(command: list[str], failure: str) -> None:
    """Run a tool, bounded in time. Raises Unavailable with its last words if it fails."""
    done = _run(command, failure)
    if done.returncode != 0:
        raise Unavailable(f"{failure}\n{_words(done)}")


def _run(command: list[str], failure: str) -> subprocess.CompletedProcess[str]:
    try:
        return subprocess.run(  # noqa: S603  # fixed commands, arguments are paths
            command, capture_output=True, text=True, timeout=_TOOL_TIMEOUT_S, check=False
        )
    except subprocess.TimeoutExpired as error:
        raise Unavailable(f"{failure} (gave up after {_TOOL_TIMEOUT_S:.0f} s)") from error


def _words(done: subprocess.CompletedProcess[str], lines: int = 8) -> str:
    """The last of what a tool said."""
    return "\n".join((done.stderr or done.stdout).strip().splitlines()[-lines:])


def _sha256(path: Path) -> str:
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while chunk := file.read(_CHUNK_BYTES):
            digest.update(chunk)
    return digest.hexdigest()
