"""Snowflake's suffix decoding, from the source of arctic-inference.

pip would build all of that package, against a CUDA build of torch. Only its suffix tree is needed, which is plain C++.
"""

import importlib
import sys
import sysconfig
import tarfile
from pathlib import Path
from typing import Any

from paceline.engine.loader import cache_folder, subprocesses

from bench.lib.progress import log_elapsed

RELEASE = "0.3.0"
NANOBIND = "nanobind==2.9.2"


def suffix_cache(max_depth: int) -> Any:
    """Return an empty ``SuffixDecodingCache``. The first call compiles it."""
    name = f"arctic-inference-{RELEASE}-{sysconfig.get_python_version()}"
    folder = cache_folder.ensure_built(cache_folder.cache_root().absolute() / "bench" / name, _build, log_elapsed)
    if str(folder) not in sys.path:
        sys.path.append(str(folder))
    return importlib.import_module("arctic_inference.suffix_decoding").SuffixDecodingCache(max_depth)


def _build(staging: Path) -> Path:
    pip = [sys.executable, "-m", "pip"]
    download = [*pip, "download", "--no-deps", "--no-build-isolation", f"--dest={staging}"]
    subprocesses.run_tool([*download, f"arctic-inference=={RELEASE}"], "cannot fetch arctic-inference")
    (archive,) = staging.glob("*.tar.gz")
    with tarfile.open(archive) as files:
        files.extractall(staging, filter="data")
    source = staging / f"arctic_inference-{RELEASE}"
    install = [*pip, "install", "--no-deps", f"--target={staging}", NANOBIND]
    subprocesses.run_tool(install, f"cannot install {NANOBIND}")
    nanobind = staging / "nanobind"
    includes = (nanobind / "include", nanobind / "ext/robin_map/include", sysconfig.get_paths()["include"])
    units = (nanobind / "src/nb_combined.cpp", *(source / "csrc/suffix_decoding").glob("*.cc"))
    command = ["c++", "-O3", "-DNDEBUG", "-std=c++20", "-shared", "-fPIC", *(f"-I{path}" for path in includes)]
    library = source / "arctic_inference/suffix_decoding/_C.so"
    subprocesses.run_tool([*command, *map(str, units), "-o", str(library)], "cannot compile the suffix tree")
    built = staging / "built"
    built.mkdir()
    (source / "arctic_inference").rename(built / "arctic_inference")
    return built
