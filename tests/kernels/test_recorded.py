"""The portable kernels reproduce the recorded results bitwise, natively and on emulated Arm."""

import hashlib
import re
from pathlib import Path

import pytest
from paceline.common.types.errors import Unavailable
from paceline.engine.backends.cpu.variants import BLOCK_MATMUL_REVISION, NUMERICS_REVISIONS, PORTABLE, SOURCES, Variant

from tests.kernels import driving
from tests.kernels.calls import file_of
from tests.kernels.cases import all_cases
from tests.kernels.record import run

HERE, FOREIGN = driving.portable_here(), driving.foreign()
AGAIN = "if the kernels' numerics changed on purpose: python -m tests.kernels.record"
runs_here = pytest.mark.skipif(bool(driving.lacking_here()), reason=driving.lacking_here())
emulates = pytest.mark.skipif(bool(driving.lacking_to_emulate()), reason=driving.lacking_to_emulate())


@runs_here
@pytest.mark.parametrize("variant", HERE, ids=lambda variant: variant.name)
def test_this_machines_variants(variant: Variant) -> None:
    replay = driving.driver_here(variant).replay()
    assert replay.same, f"{replay.output}\n{AGAIN}"


@emulates
@pytest.mark.parametrize("variant", FOREIGN, ids=lambda variant: f"{variant.name}-{variant.machine}")
def test_arms_variants_emulated(variant: Variant) -> None:
    replay = driving.driver_emulated(variant).replay()
    assert replay.same, f"{replay.output}\n{AGAIN}"


@runs_here
def test_the_recording_is_up_to_date() -> None:
    assert driving.RECORDED.read_bytes() == file_of(run(HERE[-1])), AGAIN


def test_every_function_of_the_kernels_is_recorded() -> None:
    without_results = {"limits", "team", "amx_dense", "amx_blocks", "pack"}
    sources = (source.read_text() for source in SOURCES.glob("*.cpp") if source.stem not in without_results)
    declared = {name for source in sources for name in re.findall(r"\b(paceline_\w+)\(", source)}
    called = {name for case in all_cases() for name, _ in case.calls}
    assert declared
    # Drafts cannot change the output; test_draft_step.py compares them with the engine's own step.
    assert {name for name in declared if "_draft_" not in name} == called


@runs_here
def test_new_results_need_a_new_numerics_revision() -> None:
    pinned = {  # add a pair; never change one
        "14e5dc8ecbf6e07e": "17cfdd1f3affcf72",
        "1": "f35782e4eb6cf840",
        "14e5dc8ecbf6e07e gemma": "d25906bb4d10d6f8",
        "14e5dc8ecbf6e07e hybrid": "046f8f80b2da5cc0",
        "14e5dc8ecbf6e07e extended": "1ccc177e9bbbbe6b",
        "14e5dc8ecbf6e07e olmo": "ccfc42fb8d0ce893",
        "1 small": "483910c3dde64409",
    }
    portable = NUMERICS_REVISIONS[PORTABLE]
    # By the first word of a case's name.
    revisions = {"block": BLOCK_MATMUL_REVISION, "small": f"{BLOCK_MATMUL_REVISION} small"}
    revisions |= {name: f"{portable} {name}" for name in ("gemma", "hybrid", "extended", "olmo")}
    results = dict.fromkeys((portable, *revisions.values()), b"")
    for case in run(HERE[-1]):
        revision = revisions.get(case.name.split()[0], portable)
        results[revision] += b"".join(buffer.after for buffer in case.buffers if buffer.checked)
    assert {
        revision: hashlib.sha256(data).hexdigest()[:16] for revision, data in results.items()
    }.items() <= pinned.items()


@runs_here
def test_a_flipped_bit_is_reported_with_its_case(tmp_path: Path) -> None:
    driver, cases = driving.driver_here(HERE[-1]), run(HERE[-1])
    drawn = next(each for case in cases if case.name == "draws bfloat16" for each in case.buffers if each.checked)
    drawn.after = bytes([drawn.after[0] ^ 1]) + drawn.after[1:]
    file = tmp_path / "other.bin"
    file.write_bytes(file_of(cases))
    replay = driver.replay(file)
    assert not replay.same
    assert replay.output.startswith("draws bfloat16: 1 bytes differ\n1 of ")


@runs_here
def test_a_truncated_file_is_refused(tmp_path: Path) -> None:
    driver, file = driving.driver_here(HERE[-1]), tmp_path / "none.bin"
    file.write_bytes(file_of([])[:-2])
    with pytest.raises(Unavailable, match="ends too soon"):
        driver.replay(file)
