"""Processor detection and huge-page allocation.

Every step streams through the weights and the KV cache, so they are kept in huge pages to avoid TLB misses. The
operating system commits the memory when it is first written.
"""

import mmap
import re
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from platform import machine


@dataclass(frozen=True, slots=True)
class Processor:
    """A CPU as the operating system describes it. Unreported fields are empty."""

    vendor: str
    model: str
    flags: frozenset[str]

    @property
    def name(self) -> str:
        """The model name, followed by the family, model and stepping numbers."""
        words = self.model.split()
        numbers = [word for word in words if re.fullmatch(r"\d+|0x[0-9a-f]+", word)]
        return " ".join([*([word for word in words if word not in numbers] or [machine()]), *numbers])


@lru_cache(maxsize=1)
def processor() -> Processor:
    source = Path("/proc/cpuinfo")
    return parse_cpuinfo(source.read_text() if source.is_file() else "")


def parse_cpuinfo(text: str) -> Processor:
    """Parse the first core's entry in an x86 or Arm /proc/cpuinfo."""
    fields: dict[str, str] = {}
    for line in text.splitlines():
        name, _, value = line.partition(":")
        fields.setdefault(name.strip(), value.strip())
    keys = ("cpu family", "model", "stepping", "model name", "CPU architecture", "CPU variant", "CPU part")
    model = " ".join(filter(None, (fields.get(key, "") for key in keys)))
    vendor = fields.get("vendor_id") or fields.get("CPU implementer") or "unknown"
    return Processor(vendor, model, frozenset((fields.get("flags") or fields.get("Features") or "").split()))


def map_huge_pages(num_bytes: int) -> mmap.mmap:
    """Map zeroed memory, in huge pages if available. Tensors created from the mapping keep it alive."""
    memory = mmap.mmap(-1, num_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    advise_huge_pages(memory)
    return memory


def advise_huge_pages(memory: mmap.mmap) -> None:
    """Ask for huge pages. macOS has no such advice, and a Linux kernel built without them refuses it."""
    with suppress(AttributeError, OSError):
        memory.madvise(mmap.MADV_HUGEPAGE)
