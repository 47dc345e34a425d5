"""Decides whether a path may be written: Paceline replaces only what it wrote itself.

An output is recognised by its content, so that copies and the outputs of earlier releases count too. To reveal later
edits, a digest is also kept in an extended attribute where the file system has them, and in the first line of YAML.
"""

import errno
import hashlib
import os
import re
import stat
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from paceline.common.files.atomic import ORDINARY_FILE, PRIVATE_FILE, write_atomically
from paceline.common.types.errors import InvalidRequest, reason_of

_ATTRIBUTE = "user.paceline.output"
_DESCRIPTOR = re.compile(r"/dev/(stdout|stderr)|/(?:dev|proc/self)/fd/(\d{1,9})")
_SIGNATURE = re.compile(rb"# Written by Paceline, which replaces it unless it is edited: ([^\r\n]+)\r?\n")
_MAX_SIGNATURE_BYTES = 256

# It may raise OSError, ValueError, LookupError or TypeError instead of returning False.
Recogniser = Callable[[Path], bool]


@dataclass(frozen=True, slots=True)
class FileKind:
    name: str  # with its article; digests are stored under it, so it must not change
    recognises: Recogniser
    private: bool = False  # it holds requests' text, token ids or secrets
    replaceable: bool = True


@dataclass(frozen=True, slots=True)
class FolderKind:
    """A folder that may also hold other files, or with ``recognises``, one that Paceline must have to itself."""

    members: Mapping[str, FileKind | FolderKind] = field(default_factory=dict)  # by a pattern of their names
    recognises: Recogniser | None = None
    expected: str = "a new or empty folder"


def check_output(option: str, path: Path, kind: FileKind | FolderKind, inputs: Iterable[Path | None] = ()) -> None:
    """Raise InvalidRequest unless ``path`` can be written without destroying an input or anything of the user's."""
    try:
        if isinstance(kind, FolderKind):
            _check_folder(option, path, kind, [*inputs])
        elif not _is_stream(path):
            _check_file(option, path, kind, inputs)
    except OSError as error:
        problem = f"{error.filename or path} cannot be examined: {reason_of(error)}"
        raise InvalidRequest(option, problem=problem, hint="choose another path") from error


def write_output(option: str, path: Path, kind: FileKind, content: bytes) -> None:
    """Write a file, a pipe or a device. Checks again, because a file may have appeared while the work ran."""
    check_output(option, path, kind)
    if _is_stream(path):
        descriptor = _descriptor(path)  # opening it again would truncate a file that the shell redirected it to
        with open(path if descriptor is None else os.dup(descriptor), "wb") as stream:
            stream.write(content)
        return
    try:
        write_atomically(path, content, PRIVATE_FILE if kind.private else ORDINARY_FILE)
    except OSError as error:
        if error.errno not in {errno.EACCES, errno.EPERM, errno.EROFS, errno.EBUSY} or not path.is_file():
            raise
        if kind.private:  # the file is mounted, or its folder is read-only
            with suppress(PermissionError):
                path.chmod(PRIVATE_FILE)
        path.write_bytes(content)
    stamp(path, kind)


def stamp(path: Path, kind: FileKind) -> None:
    """Record that Paceline wrote the file as it is now."""
    with suppress(OSError, AttributeError):  # not every file system and platform has extended attributes
        os.setxattr(path, _ATTRIBUTE, _label(kind, _file_digest(path)))


def signed_yaml(text: str, kind: FileKind) -> bytes:
    """Put a digest in a comment. Unlike an attribute, it survives editors and version control."""
    body = text.encode()
    label = _label(kind, hashlib.sha256(body).hexdigest())
    return b"# Written by Paceline, which replaces it unless it is edited: %b\n%b" % (label, body)


def _check_folder(option: str, path: Path, kind: FolderKind, inputs: list[Path | None]) -> None:
    nearest = next(folder for folder in (path, *path.absolute().parents) if os.path.lexists(folder))
    if not (nearest.is_dir() and os.access(nearest, os.W_OK)):
        raise InvalidRequest(option, expected=f"a folder that user {os.getuid()} can write", got=str(path))
    names = sorted(os.listdir(path)) if nearest == path else []
    visible = [name for name in names if not name.startswith(".") and name != "lost+found"]
    if visible and kind.recognises is not None and not _recognised(kind.recognises, path):
        problem = f"expected {kind.expected}, got {path}, which contains {visible[0]}"
        raise InvalidRequest(option, problem=problem, hint="choose another folder")
    for name, member in _members(kind, names):
        check_output(option, path / name, member, inputs)


def _members(kind: FolderKind, names: list[str]) -> Iterator[tuple[str, FileKind | FolderKind]]:
    for pattern, member in kind.members.items():  # some file systems ignore letter case
        yield from ((name, member) for name in names if re.fullmatch(pattern, name, re.IGNORECASE))


def _check_file(option: str, path: Path, kind: FileKind, inputs: Iterable[Path | None]) -> None:
    exists, folder = path.exists(), Path(os.path.realpath(path)).parent
    is_writable = (
        path.is_file() and os.access(path, os.W_OK) if exists else folder.is_dir() and os.access(folder, os.W_OK)
    )
    if not is_writable:
        raise InvalidRequest(option, expected="a writable file in an existing folder", got=str(path))
    if any(other is not None and _is_same_file(path, other) for other in inputs):
        problem = f"{path} is an input or another output of this run"
        raise InvalidRequest(option, problem=problem, hint="choose another path")
    if exists and path.stat().st_size and (objection := _objection(path, kind)):
        raise InvalidRequest(option, problem=f"{path} {objection}", hint="move or delete it, or choose another path")


def _objection(path: Path, kind: FileKind) -> str:
    """Say why an existing file must be kept, if it must."""
    if not kind.replaceable:
        return "exists"
    if (labels := _stored_and_actual_label(path, kind)) is None:
        is_own = _recognised(kind.recognises, path)
    elif labels[0] != labels[1] and labels[0].rpartition(b" ")[0] == kind.name.encode():
        return "was edited after Paceline wrote it"
    else:
        is_own = labels[0] == labels[1]
    return "" if is_own else f"exists and is not {kind.name}"


def _stored_and_actual_label(path: Path, kind: FileKind) -> tuple[bytes, bytes] | None:
    with path.open("rb") as file:
        if signature := _SIGNATURE.fullmatch(file.readline(_MAX_SIGNATURE_BYTES)):
            return signature[1], _label(kind, hashlib.sha256(file.read().replace(b"\r\n", b"\n")).hexdigest())
    with suppress(OSError, AttributeError):
        return os.getxattr(path, _ATTRIBUTE), _label(kind, _file_digest(path))
    return None


def _recognised(recognises: Recogniser, path: Path) -> bool:
    with suppress(OSError, ValueError, LookupError, TypeError, RecursionError):
        return recognises(Path(os.path.realpath(path)))
    return False


def _label(kind: FileKind, digest: str) -> bytes:
    return f"{kind.name} {digest[:16]}".encode()


def _file_digest(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _is_same_file(path: Path, other: Path) -> bool:
    if path.exists() and other.exists():
        return path.samefile(other)
    return os.path.realpath(path) == os.path.realpath(other)


def _descriptor(path: Path) -> int | None:
    match = _DESCRIPTOR.fullmatch(os.path.abspath(path))
    return None if match is None else {"stdout": 1, "stderr": 2}.get(match[1]) or int(match[2])


def _is_stream(path: Path) -> bool:
    with suppress(FileNotFoundError, NotADirectoryError):
        mode = path.stat().st_mode
        return stat.S_ISCHR(mode) or stat.S_ISFIFO(mode) or _descriptor(path) is not None
    return False
