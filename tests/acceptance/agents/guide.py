"""Reads each agent's configuration from the guide, so that the documented one is the tested one."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

GUIDE = Path(__file__).parents[3] / "docs" / "guides" / "agents.md"
MODEL = "SmolLM3-3B"
"""The model id that the guide tells its readers to replace."""
PORT = 8000
_FILE = re.compile(r"`~/(?P<path>[^`]+)`:\n\n```\w+\n(?P<text>.*?)^```$", re.MULTILINE | re.DOTALL)
_SETTING = re.compile(r" --set (\S+)")
_EXPORT = re.compile(r"^export (\w+)=(\S+)$", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Configuration:
    files: Mapping[str, str]
    """Contents, by path in the home folder."""
    environment: Mapping[str, str]

    def with_numbers(self, numbers: Mapping[str, int]) -> Configuration:
        """Change numeric settings, in any file format. Raises ValueError unless each occurs exactly once."""
        files = dict(self.files)
        for key, number in numbers.items():
            setting = re.compile(rf'(\b{re.escape(key)}"?\s*[:=]\s*)\d+')
            count = sum(len(setting.findall(text)) for text in files.values())
            if count != 1:
                raise ValueError(f"{GUIDE.name}: expected one setting {key}, got {count}")
            files = {path: setting.sub(rf"\g<1>{number}", text) for path, text in files.items()}
        return replace(self, files=files)


def configuration(title: str, model: str) -> Configuration:
    """Return the files and exported variables of the guide's section ``title``, for the model id ``model``."""
    section = _section(title).replace(MODEL, model)
    files = {match["path"]: match["text"] for match in _FILE.finditer(section)}
    return Configuration(files, dict(_EXPORT.findall(section)))


def server_settings() -> list[str]:
    """Return the settings with which the guide starts the server."""
    return _SETTING.findall(_section("Start the server"))


def _section(title: str) -> str:
    _, heading, rest = GUIDE.read_text(encoding="utf-8").partition(f"\n## {title}\n")
    if not heading:
        raise ValueError(f"{GUIDE.name}: expected a section {title!r}")
    return rest.partition("\n## ")[0]
