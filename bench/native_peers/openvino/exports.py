"""Models in OpenVINO's format, exported once by optimum-intel and kept in Paceline's cache."""

from __future__ import annotations

from pathlib import Path

from paceline.engine.loader import cache_folder, resolver, subprocesses
from paceline.engine.loader.identity import fingerprint
from paceline.types.errors import Unavailable

from bench.lib.progress import log_elapsed


def python_command(venv: Path) -> list[str]:
    """Return the environment's Python, isolated from this checkout and with OpenVINO's telemetry off."""
    python = venv / "bin" / "python"
    if not python.exists():
        raise Unavailable(f"--openvino: expected a virtual environment, got {venv.name}; `make bench-peers` creates it")
    return ["env", "OPENVINO_TELEMETRY_OPTOUT=1", "HF_HUB_OFFLINE=1", str(python), "-I"]


def exported(venv: Path, model: str, bits: int) -> str:
    """Return the folder of a model with weights of 16, 8 or 4 bits, exporting it on first use."""
    folder = resolver.fetch(model)

    def export(staging: Path) -> Path:
        log_elapsed(f"exporting {model} for OpenVINO at {bits} bits")
        if bits == 16:
            arguments = ["-m", "optimum.commands.optimum_cli", "export", "openvino", f"--model={folder}"]
            arguments += ["--task=text-generation-with-past", "--weight-format=fp16"]
        else:
            arguments = [str(Path(__file__).with_name("compress.py")), str(bits), exported(venv, model, 16)]
        subprocesses.run_tool([*python_command(venv), *arguments, str(staging / "model")], "the export failed")
        return staging / "model"

    target = cache_folder.cache_root() / "models" / f"openvino-{bits}-{fingerprint(folder)[:16]}"
    return str(cache_folder.ensure_built(target, export, log_elapsed))
