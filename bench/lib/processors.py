"""The names under which reports, limits and docs know a processor."""

_NAMES = {
    "6 85 4": "Intel Skylake",
    "6 106 6": "Intel Ice Lake",
    "23 1 2": "AMD Zen 1",
    "23 49 0": "AMD Zen 2",
    "25 1 1": "AMD Zen 3",
    "25 17 1": "AMD Zen 4",
    "26 2 1": "AMD Zen 5",
}  # by family, model and stepping, since virtual machines hide the product name
KNOWN = frozenset(_NAMES.values())


def short_name(description: str) -> str:
    """Name the processor of ``hardware.Processor.name``, or of the line in a report's header that begins with it."""
    full_name = description.partition(",")[0]
    numbers = " ".join(full_name.split()[-3:])
    return _NAMES.get(numbers, full_name)
