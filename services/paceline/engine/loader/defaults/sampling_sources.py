"""Finds the sources of a model's sampling defaults."""

from paceline.engine.loader.checkpoint.model_files import CONFIG, GENERATION, read_json
from paceline.engine.loader.defaults import ollama_parameters
from paceline.engine.loader.defaults.family_sampling import family_of
from paceline.engine.loader.defaults.gguf_metadata import small_metadata
from paceline.engine.loader.resolver import LocalModel, Progress
from paceline.text.generation_config import Sources, sampling_defaults

_NAME_KEYS = ("general.name", "general.basename", "general.finetune", "general.version")


def sampling_sources(model: LocalModel, warn: Progress) -> Sources:
    """Return the sources that the operator allows. Raises InvalidRequest if the model's own file is invalid."""
    allowed = model.overrides.sampling_source
    if allowed == "none":
        return {}
    if allowed == "file":
        return _own(model)
    makers = _own(model) or _recommended(model)
    if model.ollama_manifest is None:
        return makers
    return {
        "the model's Ollama parameters": ollama_parameters.read(model.ollama_manifest, warn),
        **makers,
        "Ollama's defaults": ollama_parameters.DEFAULTS,
    }


def _own(model: LocalModel) -> Sources:
    path = model.folder / GENERATION
    if path.is_file() and (stored := sampling_defaults(read_json(path))):
        return {"the GGUF file" if model.gguf else GENERATION: stored}
    return {"the model card": model.sampling} if model.sampling else {}


def _recommended(model: LocalModel) -> Sources:
    config = read_json(model.folder / CONFIG) if (model.folder / CONFIG).is_file() else {}
    metadata = small_metadata(model)
    names = [model.model_id, *(str(metadata.get(key, "")) for key in _NAME_KEYS)]
    family = family_of(str(config.get("model_type")), names)
    return {f"the recommendation for {family.name}": family.sampling} if family else {}
