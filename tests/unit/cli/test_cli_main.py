"""The top-level command: fast help, lazy imports, ``models``, ``doctor`` and one-line internal errors."""

import inspect
import os
import subprocess
import sys
from importlib import metadata
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner
from paceline.cli.main import COMMANDS, paceline
from paceline.cli.operations import doctor
from paceline.cli.operations.doctor import Check, Severity
from paceline.engine.loader.resolver import demo_folder

from tests.support.waiting import PATIENCE_S, bounded
from tools.compat.commands import Delegated, run_cli


def test_help_imports_no_command_and_nothing_heavy() -> None:
    code = (
        "import sys\nfrom paceline.cli.main import paceline\n"
        "try: paceline.main(['--help'])\nexcept SystemExit: pass\n"
        "print(sorted({'grpc', 'rich', 'pydantic', 'torch', 'httpx', 'psutil'} & set(sys.modules)))"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=PATIENCE_S, check=True)
    assert done.stdout.splitlines()[-1] == "[]"
    assert all(name in done.stdout for name in COMMANDS)


def output_of(*arguments: str) -> str:
    """Run a command that must succeed. Only one that replaces its process needs a subprocess."""
    if not isinstance(result := run_cli(list(arguments)), Delegated):
        assert result.exit_code == 0, result.stderr
        return result.stdout
    command = [sys.executable, "-m", "paceline.cli.main", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.parametrize("name", COMMANDS)
def test_every_command_has_help(name: str) -> None:
    assert "usage" in output_of(name, "--help").lower()


@pytest.mark.parametrize("name", COMMANDS)
def test_every_command_prints_its_version(name: str) -> None:
    assert output_of(name, "--version") == f"paceline, version {metadata.version('paceline')}\n"


def test_a_shell_completes_commands() -> None:
    environment = {"_PACELINE_COMPLETE": "bash_complete", "COMP_WORDS": "paceline st", "COMP_CWORD": "1"}
    command = [sys.executable, "-m", "paceline.cli.main"]
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=PATIENCE_S, check=False, env={**os.environ, **environment}
    )
    assert done.stdout == "plain,status\n", done.stderr


def test_no_command_loads_torch() -> None:
    code = (
        "import sys\nfrom paceline.cli.main import COMMANDS, paceline\n"
        "assert all(paceline.get_command(None, name) for name in COMMANDS)\nprint('torch' in sys.modules)"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=PATIENCE_S, check=True)
    assert done.stdout == "False\n"


def test_an_unknown_command_is_bad_input() -> None:
    result = CliRunner().invoke(paceline, ["fly"])
    assert result.exit_code == 2
    assert "No such command 'fly'" in result.stderr


def test_an_internal_error_is_one_line() -> None:
    code = (
        "import sys, click\nfrom paceline.cli import main\n"
        "command = click.Command('up', callback=lambda: 1 / 0)\n"
        "sys.modules['paceline.cli.serving.serve'] = type('M', (), {'command': command})\n"
        "sys.argv = ['paceline', 'up']\nmain.main()"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    assert done.returncode == 1
    assert done.stderr.startswith(
        "Error: internal error: ZeroDivisionError: division by zero; set PACELINE_TRACEBACK=1"
    )
    assert len(done.stderr.splitlines()) == 1


def test_models_lists_local_models(tmp_path: Path) -> None:
    runner = CliRunner(env={"PACELINE_HOME": str(tmp_path)})
    assert "get one with `paceline models fetch demo`" in runner.invoke(paceline, ["models", "list"]).stderr
    folder = tmp_path / "models" / demo_folder().name
    folder.mkdir(parents=True)
    (folder / "weights").write_bytes(bytes(2**20))
    assert runner.invoke(paceline, ["models", "list"]).stdout == f"{folder.name}\t1 MiB\t{folder}\n"
    fetched = runner.invoke(paceline, ["models", "fetch", "demo"])
    assert (fetched.exit_code, fetched.stdout) == (0, f"{folder}\n")


def test_an_unfetchable_model_is_invalid_input(tmp_path: Path) -> None:
    result = CliRunner(env={"PACELINE_HOME": str(tmp_path)}).invoke(paceline, ["models", "fetch", "no such model"])
    assert result.exit_code == 2
    assert result.stderr.splitlines()[-1].startswith("Error: model: expected `demo`, a model folder")


@pytest.mark.parametrize(
    "check",
    [
        *(doctor.check_python, doctor.check_packages, doctor.check_model, doctor.check_cache, doctor.check_ports),
        doctor.check_grpc,
    ],
)
def test_doctor_checks_pass_or_suggest_a_fix(check: doctor.CheckRun, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(doctor, "GRPC_TIMEOUT_S", PATIENCE_S)
    found = list(check())
    assert found
    assert all(outcome.hint for outcome in found if outcome.severity is not Severity.OK)
    assert not any(outcome.severity is Severity.FAIL for outcome in found), found


ENGINE_REPORT: dict[str, Any] = {
    "torch": "2.9", "cuda": 0, "capability": "AVX2", "threads": 4, "processor": "Some Processor 6 158",
    "variants": {"avx2": "portable", "scalar": "portable"}, "kernels": "avx2", "numerics": "portable", "without": None,
    "rates": {
        "read_bytes_s": 2e10, "operations_s": 1.5e11,
        "matmuls": [
            {"rows": 1, "seconds": 0.014, "roofline_ratio": 1.07, "bound": "memory"},
            {"rows": 64, "seconds": 0.3, "roofline_ratio": 2.5, "bound": "arithmetic"},
        ],
    },
}  # fmt: skip


def lines(**changes: Any) -> list[str]:
    checks = doctor.engine_checks({**ENGINE_REPORT, **changes}, load=3.5, processors=2)
    return [doctor.line(check, color=False) for check in checks]


def test_doctor_reports_the_kernels_and_their_efficiency() -> None:
    others = "stop other programs: load 3.5 on 2 CPUs"
    assert lines() == [
        "ok    torch: 2.9, CPU (AVX2)",
        "ok    processor: Some Processor 6 158, 4 threads; supported kernels: avx2 (portable), scalar (portable)",
        "ok    kernels: avx2 for bfloat16, numerics portable: bitwise reproducible on every processor",
        "ok    limits: 20.0 GB/s memory read, 150 GFLOP/s peak compute",
        "ok    matmul, 1 row: 14.0 ms for the demo model, 1.07 × the memory bound",
        f"warn  matmul, 64 rows: 300.0 ms for the demo model, 2.50 × the arithmetic bound; {others}",
    ]


def test_doctor_says_whether_amx_is_used() -> None:
    assert lines(kernels="amx", numerics="amx")[2].endswith("numerics amx: bitwise reproducible on this processor type")
    line = lines(kernels="avx512bf16", numerics="native", fallback={"why": "a\nb", "hint": "do c"})[2]
    assert line == "warn  kernels: avx512bf16 for bfloat16, numerics native, as a fallback: a; b; do c"


def test_missing_kernels_are_a_warning_with_a_fix_except_on_a_gpu() -> None:
    none: dict[str, Any] = {
        "kernels": None,
        "numerics": None,
        "rates": None,
        "without": {"why": "a\nb", "hint": "do c"},
    }
    *_, kernels = lines(**none)
    assert kernels == "warn  kernels: unavailable, so CPU inference is several times slower: a; b; do c"
    assert lines(**none, cuda=1)[-1].startswith("ok ")


def test_an_engine_that_cannot_start_is_a_failure() -> None:
    (check,) = doctor.check_engine("paceline.no_such_module")
    assert check.severity is Severity.FAIL
    assert "no_such_module" in check.found


async def test_a_round_trip_is_measured() -> None:
    assert await bounded(doctor.round_trip_s()) > 0


def test_a_check_is_one_line() -> None:
    check = Check(Severity.WARN, "disk", "1.0 GiB free", "free 2 GiB")
    assert doctor.line(check, color=False) == "warn  disk: 1.0 GiB free; free 2 GiB"
    assert "\x1b[33mwarn" in doctor.line(check, color=True)


def test_options_match_the_parameters_of_their_commands() -> None:
    """click passes options by name, so no type checker notices when only one side is renamed."""
    pending = [paceline.get_command(click.Context(paceline), name) for name in COMMANDS]
    while pending:
        command = pending.pop()
        assert command is not None
        assert command.callback is not None
        names = {str(param.name) for param in command.params if param.expose_value}
        signature = inspect.signature(command.callback)
        if "tls" in signature.parameters:  # tls_options merges three more options into this argument
            names ^= {"ca_file", "cert_file", "key_file"}
        if "prompt_format" in signature.parameters:  # likewise for prompt_format_options
            names ^= {"input_format", "input_field", "prompt_format"}
        signature.bind(**dict.fromkeys(names, 0))
        pending += command.commands.values() if isinstance(command, click.Group) else ()
