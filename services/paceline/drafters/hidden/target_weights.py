"""Single tensors out of a model folder: a drafter borrows the target's embedding and head, nothing else of it."""

from __future__ import annotations

from pathlib import Path

from torch import Tensor

from paceline.engine.loader.model_files import CONFIG, read_json
from paceline.engine.loader.weights import Weights
from paceline.types.errors import InvalidRequest

_EMBEDDING = "embed_tokens.weight"
_HEAD = "lm_head.weight"


class TargetWeights:
    """The named tensors of a folder with safetensors weights."""

    def __init__(self, folder: Path) -> None:
        """Raises what ``Weights`` raises."""
        self.folder = folder
        self._weights = Weights(folder)

    def config(self) -> dict[str, object]:
        """The folder's ``config.json``; of a model of text and images, its text part."""
        data: dict[str, object] = read_json(self.folder / CONFIG)
        text = data.get("text_config")
        return text if isinstance(text, dict) else data

    def named(self, ending: str) -> Tensor | None:
        """The one tensor whose name ends like this; None if there is none."""
        names = [name for name in self._weights.shapes if name == ending or name.endswith("." + ending)]
        if not names:
            return None
        if len(names) > 1:
            raise InvalidRequest("target", expected=f"one tensor named {ending}", got=sorted(names))
        return self._weights.tensor(names[0])

    def embedding(self) -> Tensor:
        """[V, H] in the folder's own dtype. Raises InvalidRequest if it has none."""
        found = self.named(_EMBEDDING)
        if found is None:
            raise InvalidRequest("target", expected=f"a tensor named {_EMBEDDING}", got=str(self.folder))
        return found

    def head(self) -> Tensor:
        """The LM head, [V, H]; the embedding where the two are tied."""
        found = self.named(_HEAD)
        return self.embedding() if found is None else found
