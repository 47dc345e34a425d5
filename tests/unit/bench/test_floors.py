"""The oldest versions that pyproject.toml allows."""

import re
from pathlib import Path

import pytest

from tools.lowest_versions import floors

ROOT = Path(__file__).parents[3]
STUBS = ROOT / "services" / "paceline" / "v1"


def test_the_generated_code_runs_with_the_oldest_protobuf_and_grpc() -> None:
    allowed = floors((ROOT / "pyproject.toml").read_text())
    wanted = {
        "protobuf": re.findall(r"Protobuf Python Version: ([\d.]+)", (STUBS / "draft_pb2.py").read_text()),
        "grpcio": re.findall(r"GRPC_GENERATED_VERSION = '([\d.]+)'", (STUBS / "draft_pb2_grpc.py").read_text()),
    }
    for name, [version] in wanted.items():
        assert numbers(allowed[name]) >= numbers(version), name


@pytest.mark.parametrize("wants", ['["numpy"]', '["numpy<3"]', '["numpy>=2", "numpy>=1"]'])
def test_a_requirement_without_one_floor_is_refused(wants: str) -> None:
    with pytest.raises(ValueError, match="expected NAME>=VERSION"):
        floors(f'[project]\nname = "p"\ndependencies = {wants}\n[project.optional-dependencies]\nall = ["p[x]"]')


def numbers(version: str) -> tuple[int, ...]:
    return tuple(map(int, version.split(".")))
