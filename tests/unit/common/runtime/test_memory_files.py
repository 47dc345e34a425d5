"""Anonymous files in memory."""

import errno
import os
from pathlib import Path

import pytest
from paceline.common.runtime.machine.memory_files import create_memory_file


def test_a_memory_file_is_opened_by_its_path_and_not_inherited():
    with open(create_memory_file("pages"), "rb") as file:
        Path(f"/proc/{os.getpid()}/fd/{file.fileno()}").write_bytes(b"page")
        assert file.read() == b"page"
        assert not os.get_inheritable(file.fileno())


def test_a_refusal_raises_its_reason():
    with pytest.raises(OSError, match="Invalid argument") as raised:
        create_memory_file("x" * 1000)
    assert raised.value.errno == errno.EINVAL
