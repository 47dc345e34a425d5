"""The folder with a cluster's logs, configurations and tokens. All but the logs are written again if deleted."""

import asyncio
import shutil
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path

from paceline.runtime.machine.folders import marked_in_use, restore_private_folder

CHECK_INTERVAL_S = 1.0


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

    def add(self, name: str, text: str) -> str:
        """Return the path of a private file that the next ``write_missing`` creates."""
        self._texts[name] = text
        self._unwritten.add(name)
        return str((self.path / name).absolute())

    def write_missing(self) -> None:
        """Raises OSError."""
        if self._is_temporary:
            restore_private_folder(self.path)
        else:
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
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
        staged = self.path / f".{name}.new"  # a full disk must not leave half a file
        staged.unlink(missing_ok=True)
        staged.touch(mode=0o600, exist_ok=False)
        staged.write_text(text, encoding="utf-8")
        staged.replace(self.path / name)
