"""Reads individual tensors from the target's folder, so that a drafter need not load the whole model."""

from pathlib import Path

from torch import Tensor

from paceline.common.types.errors import Described, InvalidRequest
from paceline.engine.loader.checkpoint.model_files import CONFIG, read_json
from paceline.engine.loader.checkpoint.weights import Weights

EMBEDDING_TENSOR = "embed_tokens.weight"
LM_HEAD_TENSOR = "lm_head.weight"


class TargetWeights:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._weights = Weights(folder)

    def config(self) -> dict[str, object]:
        """Return ``config.json``, or its ``text_config`` for a multimodal model."""
        data: dict[str, object] = read_json(self.folder / CONFIG)
        text = data.get("text_config")
        return text if isinstance(text, dict) else data

    def find_tensor(self, suffix: str) -> Tensor | None:
        """Return the tensor whose name ends in ``suffix``. Raises InvalidRequest if there are several."""
        names = [name for name in self._weights.shapes if name == suffix or name.endswith("." + suffix)]
        if len(names) > 1:
            raise InvalidRequest("target", expected=f"one tensor named {suffix}", got=sorted(names))
        return self._weights.tensor(names[0]) if names else None

    def embedding(self) -> Tensor:
        """Return the embedding [V, H] in its stored dtype. Raises InvalidRequest if there is none."""
        embedding = self.find_tensor(EMBEDDING_TENSOR)
        if embedding is None:
            expected = f"a tensor named {EMBEDDING_TENSOR}"
            raise InvalidRequest("target", expected=expected, got=Described(f"none in {self.folder}"))
        return embedding

    def head(self) -> Tensor:
        """Return the LM head [V, H], which is the embedding if the two are tied."""
        head = self.find_tensor(LM_HEAD_TENSOR)
        return self.embedding() if head is None else head
