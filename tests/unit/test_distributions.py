"""The server and the SDK as two distributions. `make sdk` also installs them with pip."""

import sys
import tomllib
import zipfile

import pytest

from bench.lib.machine import ROOT
from tests.acceptance.sdk.environments import run
from tests.acceptance.sdk.wheels import SDK, build_wheel


def test_both_have_the_same_version():
    server, sdk = (tomllib.loads((folder / "pyproject.toml").read_text())["project"] for folder in (ROOT, SDK))
    assert server["version"] == sdk["version"]


def test_the_wheels_share_no_file_and_the_server_keeps_its_own_sdk(tmp_path):
    site = tmp_path / "site"

    def unpack(project, name):
        with zipfile.ZipFile(build_wheel(project, tmp_path / name)) as wheel:
            wheel.extractall(site)
            return set(wheel.namelist())

    def sdk_after_importing(module):
        code = f"import site; site.addsitedir('{site}'); import {module}, importlib.util as util; "
        return run(sys.executable, "-S", "-c", code + "print(util.find_spec('paceline_client').origin)", cwd=tmp_path)

    bundled = str(site / "paceline/_sdk/paceline_client/__init__.py")
    server_files = unpack(ROOT, "server")
    assert sdk_after_importing("sys") == bundled
    assert not server_files & unpack(SDK, "sdk")
    assert sdk_after_importing("sys") == str(site / "paceline_client/__init__.py")
    assert sdk_after_importing("paceline") == bundled


@pytest.mark.parametrize("implementation", ["upb", "python"])
def test_the_sdk_loads_beside_another_version_of_the_protocol(implementation):
    code = """
from google.protobuf import descriptor_pb2, descriptor_pool
with open("../../tests/compat/surface/c02a330.binpb", "rb") as image:
    for file in descriptor_pb2.FileDescriptorSet.FromString(image.read()).file:
        descriptor_pool.Default().AddSerializedFile(file.SerializeToString())
from paceline_client._proto.generation_pb2 import Started
print(Started(traceparent="new").traceparent)
"""
    assert run(sys.executable, "-c", code, cwd=SDK, PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION=implementation) == "new"
