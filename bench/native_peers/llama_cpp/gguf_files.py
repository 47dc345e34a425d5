"""GGUF files, made once by llama.cpp's own converter and quantiser, and kept in Paceline's cache."""

import sys
from pathlib import Path

from paceline.engine.loader import cache_folder, resolver, subprocesses
from paceline.engine.loader.identity import fingerprint

from bench.lib.progress import log_elapsed
from bench.native_peers.llama_cpp.programs import LLAMA_CPP, QUANTISER

_FILE = "model.gguf"
_CONVERTER_TYPES = ("F16", "BF16", "Q8_0")


def converted(model: str, gguf_type: str) -> str:
    """Return the path of a model in one of llama.cpp's types, converting it on first use."""
    folder = resolver.fetch(model)

    def convert(staging: Path) -> Path:
        log_elapsed(f"converting {model} to {gguf_type}")
        file = staging / "model" / _FILE
        file.parent.mkdir()
        if gguf_type in _CONVERTER_TYPES:
            converter = [sys.executable, str(LLAMA_CPP.source() / "convert_hf_to_gguf.py")]
            command = [*converter, str(folder), f"--outfile={file}", f"--outtype={gguf_type.lower()}"]
            subprocesses.run_tool(command, "llama.cpp's converter failed; it needs pip install -e '.[bench]'")
        else:
            command = [LLAMA_CPP.program(QUANTISER), converted(model, "F16"), str(file), gguf_type]
            subprocesses.run_tool(command, f"{QUANTISER} failed")
        return file.parent

    target = cache_folder.cache_root() / "models" / f"llama-cpp-{gguf_type.lower()}-{fingerprint(folder)[:16]}"
    return str(cache_folder.ensure_built(target, convert, log_elapsed) / _FILE)
