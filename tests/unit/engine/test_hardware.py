"""Parsing /proc/cpuinfo on x86 and Arm."""

from platform import machine

import pytest
from paceline.engine.hardware import parse_cpuinfo

X86 = """processor\t: 0
vendor_id\t: AuthenticAMD
cpu family\t: 25
model\t\t: 17
model name\t: AMD EPYC 9V33X
stepping\t: 1
flags\t\t: fpu avx2 fma

processor\t: 1
model name\t: another
"""
ARM = """processor\t: 0
Features\t: fp asimd
CPU implementer\t: 0x41
CPU architecture: 8
CPU variant\t: 0x3
CPU part\t: 0xd0c
"""


@pytest.mark.parametrize(
    ("text", "vendor", "name", "flags"),
    [
        (X86, "AuthenticAMD", "AMD EPYC 9V33X 25 17 1", {"fpu", "avx2", "fma"}),
        (ARM, "0x41", f"{machine()} 8 0x3 0xd0c", {"fp", "asimd"}),
        ("", "unknown", machine(), set()),
    ],
    ids=["x86", "Arm", "unknown"],
)
def test_parse_cpuinfo(text: str, vendor: str, name: str, flags: set[str]) -> None:
    cpu = parse_cpuinfo(text)
    assert (cpu.vendor, cpu.name) == (vendor, name)
    assert cpu.flags == flags
