"""The folder with a cluster's logs, configurations and tokens. All but the logs are written again if deleted."""

import asyncio
import shutil
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path

from paceline.common.files.atomic import PRIVATE_FILE, PRIVATE_FOLDER, write_atomically
from paceline.common.files.output_kinds import API_KEYS, SERVICE_CONFIG, TOKEN
from paceline.common.files.outputs import FileKind, check_output, signed_yaml, stamp
from paceline.common.runtime.machine.folders import marked_in_use, restore_private_folder

CHECK_INTERVAL_S = 1.0
API_KEYS_FILE = "api-keys.yaml"


class RunFolder:
    """Without a ``path``, ``create`` makes a temporary folder."""

    def __init__(self, path: Path | None) -> None:
        self.path = path or Path(tempfile.gettempdir())
        self._is_temporary = path is None
        self._is_created = False
        self._texts: dict[str, str] = {}  # by file name
        self._unwritten: set[str] = set()
        self._in_use = ExitStack()

    def create(self) -> None:
        if self._is_temporary:
            self.path = Path(tempfile.mkdtemp(prefix="paceline-"))
        self._is_created = True
        self.write_missing()
        self._in_use.enter_context(marked_in_use(self.path))

    def check(self, name: str) -> None:
        """Raise InvalidRequest if a file of the user's has this name."""
        if not self._is_temporary and (self.path / name).exists():
            check_output("--log-dir", self.path / name, _kind_of(name))

    def add(self, name: str, text: str) -> str:
        """Return the path of a private file that the next ``write_missing`` creates. Raises InvalidRequest."""
        if name not in self._texts:
            self.check(name)
        self._texts[name] = text
        self._unwritten.add(name)
        return str((self.path / name).absolute())

    def write_missing(self) -> None:
        """Raises OSError."""
        if self._is_temporary:
            restore_private_folder(self.path)
        else:
            self.path.mkdir(PRIVATE_FOLDER, parents=True, exist_ok=True)
        for name, text in self._texts.items():
            if name in self._unwritten or not (self.path / name).exists():
                self._write(name, text)
                self._unwritten.discard(name)

    async def maintain(self) -> None:
        """Router replicas and `paceline drain` read the files at any time, not only after a launch."""
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            with suppress(OSError):  # a launch that needs them reports it
                self.write_missing()

    def close(self, *, keep: bool) -> None:
        self._in_use.close()
        if self._is_temporary and self._is_created and not keep:
            shutil.rmtree(self.path, ignore_errors=True)

    def _write(self, name: str, text: str) -> None:
        kind = _kind_of(name)
        write_atomically(self.path / name, text.encode() if kind is TOKEN else signed_yaml(text, kind), PRIVATE_FILE)
        stamp(self.path / name, kind)


def _kind_of(name: str) -> FileKind:
    return API_KEYS if name == API_KEYS_FILE else SERVICE_CONFIG if name.endswith(".yaml") else TOKEN
