"""Writes a ``merged_copy``. It has its own process, so that the engine thread drafts on meanwhile.

python -m paceline.draft.merging BASE_FOLDER ADAPTER_FOLDER FOLDER ENGINE_JSON PARENT_PID
"""

import sys
from pathlib import Path

import torch

from paceline.common.config.draft import DraftEngineConfig
from paceline.common.files.atomic import write_atomically
from paceline.common.runtime.programs.process import follow_parent
from paceline.draft.merged_copy import FINGERPRINT, MODEL
from paceline.engine.checks import reference
from paceline.engine.loader import names, subprocesses
from paceline.engine.loader.identity import fingerprint
from paceline.engine.loader.merge import merge_adapter
from paceline.engine.models import llama


def prepare(base: Path, adapter: Path, folder: Path, engine: DraftEngineConfig) -> None:
    """Also do the slow part of the native engine's first load: running the model with transformers."""
    model, layers = folder / MODEL, names.parse(engine.model).layers
    merge_adapter(base, adapter, model)
    write_atomically(folder / FINGERPRINT, fingerprint(model, layers).encode())
    if not engine.tries_vllm and llama.config_of(model) is not None:
        # Otherwise the reference would start a further process, which could outlive this one.
        import transformers.modeling_utils  # noqa: F401, PLC0415

        reference.cached(model, dtype=getattr(torch, engine.dtype), layers=layers)


def main(base: str, adapter: str, folder: str, engine: str, parent_pid: str) -> int:
    follow_parent(int(parent_pid))
    torch.set_num_threads(1)  # the other cores are serving
    settings = DraftEngineConfig.model_validate_json(engine)
    return subprocesses.exit_code(lambda: prepare(Path(base), Path(adapter), Path(folder), settings))


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
