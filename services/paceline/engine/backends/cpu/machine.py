"""What kind of processor this is."""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from platform import machine


@dataclass(frozen=True, slots=True)
class Processor:
    """As the operating system describes it; empty where it does not."""

    vendor: str
    model: str
    flags: frozenset[str]

    @property
    def name(self) -> str:
        """For people: what it is called, then the numbers that tell it from others of that name."""
        words = self.model.split()
        numbers = [word for word in words if re.fullmatch(r"\d+|0x[0-9a-f]+", word)]
        return " ".join([*([word for word in words if word not in numbers] or [machine()]), *numbers])


@lru_cache(maxsize=1)
def processor() -> Processor:
    """The processor of this machine."""
    source = Path("/proc/cpuinfo")
    return parse(source.read_text() if source.is_file() else "")


def parse(text: str) -> Processor:
    """What Linux tells of a processor, x86's or Arm's: that of the first core."""
    found: dict[str, str] = {}
    for line in text.splitlines():
        name, _, value = line.partition(":")
        found.setdefault(name.strip(), value.strip())
    keys = ("cpu family", "model", "stepping", "model name", "CPU architecture", "CPU variant", "CPU part")
    model = " ".join(filter(None, (found.get(key, "") for key in keys)))
    vendor = found.get("vendor_id") or found.get("CPU implementer") or "unknown"
    return Processor(vendor, model, frozenset((found.get("flags") or found.get("Features") or "").split()))
