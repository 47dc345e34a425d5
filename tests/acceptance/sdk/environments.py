"""New virtual environments that see neither this checkout nor a compiler."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

TIMEOUT_S = 600.0
_HIDDEN_VARIABLES = ("PYTHONPATH", "CC", "CXX")


def run(*command: object, cwd: Path, **variables: str) -> str:
    """Return a command's output. Raises RuntimeError with the end of it if the command fails."""
    words = [str(word) for word in command]
    environment = {name: value for name, value in os.environ.items() if name not in _HIDDEN_VARIABLES} | variables
    done = subprocess.run(
        words, cwd=cwd, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
    )
    if done.returncode:
        raise RuntimeError(f"{' '.join(words)}:\n{done.stdout[-4000:]}{done.stderr[-4000:]}")
    return done.stdout.strip()


class Environment:
    """Its PATH has only its own programs and git."""

    def __init__(self, folder: Path, interpreter: Path | str = sys.executable) -> None:
        self.folder = folder
        self.interpreter = folder / "bin/python"
        run(interpreter, "-m", "venv", folder, cwd=folder.parent)
        (folder / "bin/git").symlink_to(shutil.which("git"))

    def python(self, *arguments: object, cwd: Path | None = None, **variables: str) -> str:
        return run(self.interpreter, *arguments, cwd=cwd or self.folder, PATH=str(self.folder / "bin"), **variables)

    def pip(self, *arguments: object) -> str:
        return self.python("-m", "pip", "--disable-pip-version-check", *arguments)

    def packages(self) -> dict[str, str]:
        return dict(line.lower().split("==") for line in self.pip("list", "--format=freeze").splitlines())

    def generate(self, address: str) -> Path:
        """Use the SDK against a router, and return the folder that it was imported from."""
        return Path(self.python("-I", Path(__file__).with_name("probe.py"), address))
