"""A command line for llama.cpp's server."""

from paceline.common.config.draft import DraftConfig
from paceline.evaluation.advisor.advice import CHECKPOINT_METHODS, DrafterOption, Target
from paceline.evaluation.advisor.emit.names import Model, foreign
from paceline.evaluation.advisor.emit.settings import Command, Inexpressible, Note, Settings, as_shell

BUILD = "b9222"
_NEAREST_TYPE = {"": None, "int8": "Q8_0", "w8a8": "Q8_0", "int4": "Q4_0"}
_TARGET_FLAGS = ("--model", "--hf-repo")
_DRAFT_FLAGS = ("--spec-draft-model", "--spec-draft-hf")


def write(target: Target, candidate: DrafterOption | None, k: int) -> Settings:
    """Raises Inexpressible."""
    steps: list[Note] = []
    model = foreign(target.model)
    options = _gguf(model, _NEAREST_TYPE[target.weights], model.stem, _TARGET_FLAGS, steps)
    if candidate and candidate.method in CHECKPOINT_METHODS:
        raise Inexpressible(
            f"llama.cpp {BUILD} lacks the method `{candidate.method}`. Later builds document --spec-type "
            f"draft-{candidate.method}, which would need `paceline drafter export` and a conversion to GGUF."
        )
    if candidate and candidate.method == "ngram":
        length = DraftConfig().ngram_min
        options |= {"--spec-type": "ngram-simple", "--spec-ngram-simple-size-n": length}
        # It discards every draft that is shorter than the n-gram.
        options |= {"--spec-ngram-simple-size-m": max(k, length), "--spec-draft-n-max": k}
    elif candidate:
        if candidate.method == "self":
            options |= _gguf(model, "Q4_0", model.stem, _DRAFT_FLAGS, steps)
        else:
            draft = foreign(candidate.model)
            stem = f"{draft.stem}-draft"  # the target's folder may have the same name
            options |= _gguf(draft, None if draft.is_gguf else "Q8_0", stem, _DRAFT_FLAGS, steps)
        # By default it ends a draft at the first uncertain token, but the prediction is for a fixed length.
        options |= {"--spec-type": "draft-simple", "--spec-draft-n-max": k, "--spec-draft-p-min": 0}
    unique = [step for index, step in enumerate(steps) if step not in steps[:index]]
    commands = [step for step in unique if isinstance(step, Command)]
    notes: list[Note] = [step for step in unique if isinstance(step, str)]
    if target.weights:
        notes.append(f"{_NEAREST_TYPE[target.weights]} is the nearest type to --weights {target.weights}.")
    if commands:
        notes += ["Make the GGUF files first; the tools are part of llama.cpp, and `hf` of huggingface_hub:", *commands]
    return Settings(as_shell(["llama-server"], options), notes)


def _gguf(model: Model, kind: str | None, stem: str, flags: tuple[str, str], steps: list[Note]) -> dict[str, object]:
    """Return the option that loads a model, quantised to ``kind`` if given, and note how to make its file."""
    file_flag, hub_flag = flags
    if model.quantisation:
        if model.revision:
            steps.append(f"This uses the main branch of {model.location}; download {model.revision} to use that.")
        if kind:
            steps.append(f"{model.location} must have a {kind} file.")
        return {hub_flag: f"{model.location}:{kind or model.quantisation}"}
    path = model.location
    if not model.is_local:
        path = f"./{stem}-safetensors"
        revision = ["--revision", model.revision] if model.revision else []
        steps.append(Command(["hf", "download", model.location, *revision, "--local-dir", path]))
    if not model.is_gguf:
        folder, path = path, f"./{stem}-BF16.gguf"
        steps.append(Command(["python", "convert_hf_to_gguf.py", folder, "--outtype", "bf16", "--outfile", path]))
    if kind:
        source, path = path, f"./{stem}-{kind}.gguf"
        steps.append(Command(["llama-quantize", *["--allow-requantize"] * model.is_gguf, source, path, kind]))
    return {file_flag: path}
