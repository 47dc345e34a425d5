"""The wheel build hook, without real compilation, which `make bench NAME=wheel` covers."""

import platform
from pathlib import Path
from typing import Any, cast

import pytest
from paceline.engine.backends.cpu import variants
from paceline.engine.hardware import processor

import hatch_build
from hatch_build import CannotBuild, KernelsHook, compiled, platform_tag

ROOT = Path(hatch_build.__file__).parent


def hook() -> KernelsHook:
    nothing = cast(Any, None)
    return KernelsHook(str(ROOT), {}, nothing, nothing, "", "wheel", nothing)


def library(folder: Path, name: str, *strings: str) -> Path:
    path = folder / name
    path.write_bytes(b"\x7fELF\0" + b"".join(entry.encode() + b"\0" for entry in strings))
    return path


def test_editable_installs_compile_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CXX", "no-such-compiler")
    data: dict[str, Any] = {}
    hook().initialize("editable", data)
    hook().finalize("editable", data, "")
    assert data == {}


@pytest.mark.parametrize(
    ("compiler", "why"),
    [("no-such-compiler", "there is no C++ compiler no-such-compiler: install g++"), ("false", "cannot build the")],
)
def test_a_wheel_without_a_compiler_is_an_error_that_says_so(
    compiler: str, why: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("CXX", compiler)
    if compiler == "false" and not any(entry.machine == platform.machine() for entry in variants.VARIANTS):
        pytest.skip("no kernels for this kind of machine")
    with pytest.raises(SystemExit, match="1"):
        hook().initialize("standard", {})
    assert why in "".join(capsys.readouterr())


def test_a_wheel_contains_every_kernel_variant_where_the_engine_looks(tmp_path: Path) -> None:
    compiler = tmp_path / "compiler"
    compiler.write_text("#!/bin/sh\nwhile [ $# -gt 1 ]; do shift; done\necho compiled >$1\n")  # the target comes last
    compiler.chmod(0o755)
    built = compiled(ROOT, tmp_path, str(compiler))
    expected = [entry.bundled for entry in variants.VARIANTS if entry.machine == platform.machine()]
    assert [path.name for path in built] == [path.name for path in expected]
    assert all(path.read_text() == "compiled\n" for path in built)
    assert {path.parent for path in expected} <= {ROOT / "services" / hatch_build.CARRIED}


@pytest.mark.skipif(platform.machine() not in {entry.machine for entry in variants.VARIANTS}, reason="no kernels")
def test_a_build_folder_keeps_only_complete_libraries(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    compiler = tmp_path / "compiler"
    compiler.write_text(
        '#!/bin/sh\nfor target; do :; done\necho "$RESULT" >$target\n[ "$RESULT $1" != "cut -shared" ]\n'
    )
    compiler.chmod(0o755)
    monkeypatch.setenv("RESULT", "cut")
    with pytest.raises(CannotBuild):
        compiled(ROOT, tmp_path, str(compiler))
    monkeypatch.setenv("RESULT", "whole")
    built = compiled(ROOT, tmp_path, str(compiler))
    assert {path.read_text() for path in built} == {"whole\n"}

    monkeypatch.setenv("CXX", "false")
    monkeypatch.setenv("PACELINE_ALL_KERNELS", "1")
    monkeypatch.setenv("PACELINE_KERNEL_BUILD_DIR", str(tmp_path))
    data: dict[str, Any] = {}
    build = hook()
    build.initialize("standard", data)
    build.finalize("standard", data, "")
    assert set(map(str, built)) < data["force_include"].keys()


@pytest.mark.parametrize(
    ("best", "expected"),
    [
        ("avx2", ["avx2"]),
        ("avx512", ["avx512"]),
        ("avx512bf16", ["avx512bf16", "avx512vnni"]),  # float32 needs portable kernels
        ("amx", ["amx", "avx512bf16", "avx512vnni"]),  # AMX may fail its self-test
        ("neondot", ["neondot"]),
    ],
)
def test_a_processor_needs_its_best_variant_of_each_numerics(best, expected):
    [variant] = [entry for entry in variants.VARIANTS if entry.name == best]
    assert [entry.name for entry in variants.preferred(variant.cpu_flags, variant.machine)] == expected


@pytest.mark.skipif(not variants.runnable(processor().flags), reason="no kernels")
def test_an_install_from_source_compiles_only_this_machines_kernels(tmp_path, monkeypatch):
    compiler = tmp_path / "compiler"
    compiler.write_text('#!/bin/sh\nfor target; do :; done\nprintf "\\\\0GLIBC_2.14\\\\0" >$target\n')
    compiler.chmod(0o755)
    monkeypatch.setenv("CXX", str(compiler))

    def build(all_kernels):
        monkeypatch.setenv("PACELINE_ALL_KERNELS", all_kernels)
        data = {}
        builder = hook()
        builder.initialize("standard", data)
        builder.finalize("standard", data, "")
        return data["tag"], {Path(path).name for path in data["force_include"] if path.endswith(".so")}

    own_tag, own = build("")
    distributed_tag, distributed = build("1")
    assert own == {variant.bundled.name for variant in variants.preferred(processor().flags)}
    assert own < distributed
    assert own_tag == f"py3-none-linux_{platform.machine()}"
    assert distributed_tag == f"py3-none-manylinux_2_17_{platform.machine()}"


@pytest.mark.parametrize(
    ("strings", "tag"),
    [
        (("libc.so.6", "GLIBC_2.2.5", "GLIBC_2.14"), "manylinux_2_17"),
        (("libc.so.6", "GLIBC_2.14", "libstdc++.so.6", "GLIBCXX_3.4.20"), "manylinux_2_28"),
        (("GLIBC_2.14", "GLIBCXX_3.4.29", "CXXABI_1.3.9"), "manylinux_2_34"),
        (("GLIBC_2.14", "CXXABI_1.3.15"), "manylinux_2_39"),
        (("GLIBC_2.99",), "linux"),
        (("libc.so.6",), "linux"),  # another C library
    ],
)
def test_the_platform_tag_follows_the_libraries_requirements(
    tmp_path: Path, strings: tuple[str, ...], tag: str
) -> None:
    least = library(tmp_path, "least.so", "GLIBC_2.2.5") if "GLIBC" in "".join(strings) else None
    libraries = [entry for entry in (least, library(tmp_path, "other.so", *strings)) if entry]
    assert platform_tag(libraries) == f"{tag}_{platform.machine()}"


def test_no_wheel_brings_an_openmp_runtime(tmp_path: Path) -> None:
    with pytest.raises(CannotBuild, match=r"expected it to need libc.so.6, .*, got libgomp.so.1"):
        platform_tag([library(tmp_path, "other.so", "libc.so.6", "libgomp.so.1", "GLIBC_2.2.5")])
