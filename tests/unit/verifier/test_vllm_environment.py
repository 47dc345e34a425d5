"""What a process that runs vLLM is started with."""

import pytest
from paceline.vllm_adapter.environment import LIBRARY_PATH, cuda_compatibility, for_engine

ENABLED = {"VLLM_ENABLE_CUDA_COMPATIBILITY": "True"}


def test_the_compatibility_libraries_come_first_and_once(tmp_path):
    given = {**ENABLED, "VLLM_CUDA_COMPATIBILITY_PATH": str(tmp_path), LIBRARY_PATH: f"/lib:{tmp_path}"}
    assert for_engine(given)[LIBRARY_PATH] == f"{tmp_path}:/lib"


@pytest.mark.parametrize("name", ["compat", "cuda-compat"])
def test_they_are_found_in_the_toolkit_and_in_conda(tmp_path, name):
    given = {**ENABLED, "CONDA_PREFIX": str(tmp_path)}
    assert cuda_compatibility(given, str(tmp_path)) == {}
    (tmp_path / name).mkdir()
    assert cuda_compatibility(given, str(tmp_path)) == {LIBRARY_PATH: str(tmp_path / name)}
    assert cuda_compatibility({"CONDA_PREFIX": str(tmp_path)}, str(tmp_path)) == {}
