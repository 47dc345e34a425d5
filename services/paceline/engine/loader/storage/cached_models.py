"""Lists and removes what Paceline has stored for models. Nothing here touches a file outside the cache folder."""

import os
import re
import shutil
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from paceline.common.files.paths import expand_path
from paceline.common.types.errors import InvalidRequest, quoted
from paceline.engine.loader import cache_folder, names, resolver
from paceline.engine.loader.gguf import files as gguf_files
from paceline.engine.loader.hub.ids import HubId
from paceline.engine.loader.storage import irreplaceable, packed_file, reference_files

# Any other folder among the models is the user's.
_OWN_FOLDER = re.compile(r"(demo|drafter|merged|pickled|gguf(-links|-blocks|-blocks-0\.3)?)-[0-9a-f]{12,}")


@dataclass(frozen=True, slots=True)
class Entry:
    """A model folder, or a file of packed weights."""

    path: Path
    source: Path | None = None  # what it was made from; releases up to 0.3.0 did not record that
    fingerprint: str = ""  # of a model whose reference logits may be cached too

    @property
    def num_bytes(self) -> int:
        return sum(path.stat().st_size for path in (self.path, *self.path.rglob("*")) if path.is_file())

    @property
    def is_removable(self) -> bool:
        return not self.path.is_symlink() and (self.path.is_file() or bool(_OWN_FOLDER.fullmatch(self.path.name)))

    def loss(self) -> str:
        """Say what its removal would lose for good. Empty if Paceline can make all of it again."""
        if not self.path.is_dir():
            return ""
        losses = []
        if irreplaceable.is_last_copy(self.path, self.source):
            state = f"{self.source} is gone or has changed" if self.source else "is unknown"
            losses.append(f"may be the last copy of its model, since its source {state}")
        if added := irreplaceable.added_files(self.path):
            losses.append(f"has files that were added or changed later ({', '.join(map(quoted, added))})")
        return f"{self.path} {', and '.join(losses)}" if losses else ""

    def remove(self) -> None:
        """A worker that has loaded the model goes on serving it."""
        assert self.is_removable, self.path
        if self.fingerprint:
            reference_files.delete_all(self.fingerprint)
        if self.path.is_file():
            self.path.unlink()
        else:  # renamed first, so that an interruption leaves no partial model
            shutil.rmtree(self.path.rename(self.path.with_name(f".{self.path.name}.removed-{os.getpid()}")))


def entries(root: Path | None = None) -> list[Entry]:
    root = root or cache_folder.cache_root()
    folders = sorted(path for path in (root / "models").glob("[!.]*") if path.is_dir())
    packed = sorted((root / packed_file.FOLDER).glob(f"*{packed_file.SUFFIX}"))
    return [*map(_folder_entry, folders), *map(_packed_entry, packed)]


def _folder_entry(folder: Path) -> Entry:
    with suppress(OSError):
        return Entry(folder, Path(os.fsdecode((folder / resolver.SOURCE_FILE).read_bytes())))
    return Entry(folder)


def _packed_entry(path: Path) -> Entry:
    with suppress(OSError, ValueError, KeyError), path.open("rb") as file:
        results = packed_file.read_index(file)[0]["results"]
        return Entry(path, Path(results["source"]), results["reference"])
    return Entry(path)


def entries_of(name: str, progress: resolver.Progress) -> list[Entry]:
    """Return the removable entries of a model, whose files may be gone. ``name`` may also be that of an entry."""
    removable = [entry for entry in entries() if entry.is_removable]
    model = names.parse(name)
    paths = set(map(_identity, _paths(model)))
    paths |= {_identity(entry.path) for entry in removable if entry.path.name == name}
    if model.hub_id is not None:
        paths |= set(map(_identity, _downloads(model.hub_id, [entry.source for entry in removable if entry.source])))
    if any(entry.source is None and entry.path.name.startswith("gguf-") for entry in removable):
        for path in filter(gguf_files.is_gguf, list(paths)):
            with suppress(InvalidRequest):  # then no release has copied it
                copies = resolver.earlier_copies(path, progress)
                removable = [replace(entry, source=path) if entry.path in copies else entry for entry in removable]
    found = []
    for entry in removable:  # folders come first, because packed weights can be made from them
        if _identity(entry.path) in paths or (entry.source and _identity(entry.source) in paths):
            found.append(entry)
            paths.add(_identity(entry.path))
    return found


def _paths(model: names.ModelName) -> Iterator[Path]:
    if model.base == names.DEMO:
        yield resolver.demo_folder()
    elif model.base:
        yield names.adapter_folder(model.base) or model.local_path or expand_path(model.base)


def _identity(path: Path) -> Path:
    """Return one path for all links to a file, and for all shards of a GGUF model."""
    with suppress(InvalidRequest):
        path = gguf_files.gguf_shards(path)[0]
    return Path(os.path.realpath(path))


def _downloads(hub_id: HubId, sources: list[Path]) -> Iterator[Path]:
    """Yield the sources that lie in the hub client's cache of a repository, in any revision."""
    folder = "models--" + hub_id.repository.replace("/", "--")
    tag = re.escape(gguf_files.model_stem(Path(hub_id.quantisation or "").name))
    for source in sources:
        has_tag = not tag or re.search(rf"(^|[-._]){tag}$", gguf_files.model_stem(source.name), re.IGNORECASE)
        if folder in source.parts and has_tag:
            yield source
