"""The kernels use torch's OpenMP runtime, whichever others a process has loaded."""

import ctypes
import shutil

import pytest
from paceline.engine.backends.cpu import native, openmp


@pytest.mark.skipif(not native.variants(), reason="no kernels for this processor")
def test_another_packages_private_runtime_does_not_disable_the_kernels(tmp_path):
    runtime = openmp.shared_runtime()
    ctypes.CDLL(shutil.copy(runtime, tmp_path / "libgomp-0a1b2c3d.so.1"))  # named as in sentencepiece's wheel
    assert openmp.shared_runtime() == runtime
    assert isinstance(native.load.__wrapped__(native.variants()[0]), ctypes.CDLL)
