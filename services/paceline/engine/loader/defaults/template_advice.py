"""Explains a missing chat template. Ollama renders chats in Go, so even its chat models may have none in Jinja."""

from paceline.engine.loader.defaults.gguf_metadata import small_metadata
from paceline.engine.loader.gguf.origin import equivalent, is_from_ollama
from paceline.engine.loader.resolver import LocalModel


def missing_template_advice(model: LocalModel) -> str | None:
    """For a model without a template. None unless it is from Ollama, since it is then taken for a base model."""
    metadata = small_metadata(model)
    if model.ollama_manifest is None and not is_from_ollama(metadata):
        return None
    return (
        f"{model.model_id} cannot chat, because Ollama stores no Jinja template for it; pass --chat-template with the "
        "chat_template.jinja or tokenizer_config.json of the model's Hugging Face repository, or serve "
        f"{equivalent(metadata) or 'a GGUF repository of the same model'}"
    )
