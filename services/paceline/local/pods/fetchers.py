"""Fetches drafters so that the choice among them does not depend on which pod makes it, or when."""

from pathlib import Path

from paceline.common.types.errors import InvalidRequest, PacelineError, Unavailable, Unsupported
from paceline.engine.loader import resolver
from paceline.engine.loader.checkpoint.model_files import CONFIG, INDEX, read_json
from paceline.engine.loader.checkpoint.model_types import may_have_prediction_head
from paceline.engine.loader.hub.client import is_lasting
from paceline.engine.loader.resolver import LocalModel, Progress
from paceline.engine.loader.subprocesses import ToolFailed
from paceline.local.draft_downloads import Fetcher, Unusable
from paceline.local.gpu.own_head import HEAD_MODEL_TYPES


class PodFetcher(Fetcher):
    """Passes over a drafter only for a reason that every replica meets. Any other fails the pod, which then retries."""

    auto_option = "draftModel: auto"
    none_option = "draftModel: none"

    def __init__(self, progress: Progress, *, may_download: bool = True, import_bytes: int = 0) -> None:
        """``import_bytes`` is the memory of the smallest pod that would import a published drafter."""
        super().__init__(progress, may_download=may_download)
        self._import_bytes = import_bytes

    def fetch_checkpoint(self, name: str, target: LocalModel, available_bytes: int) -> Path:
        self._require_import_memory(self.fetch(name, has_tokenizer=False), self._import_bytes)
        return super().fetch_checkpoint(name, resolver.fetch_weights(target, self._progress), self._import_bytes)

    def adapted(self, target: LocalModel, base: LocalModel) -> Path | None:
        return None

    def _failure(self, error: Exception) -> Exception:
        if isinstance(error, InvalidRequest | Unsupported | ToolFailed) or is_lasting(error):
            return Unusable(str(error))
        return Unavailable(f"{error}; the choice of a drafter depends on it, so try again, or use {self.none_option}")


class MetadataFetcher(PodFetcher):
    """Leaves the drafters' weights pending, which is enough to size them."""

    none_option = Fetcher.none_option

    def fetch(self, name: str, *, has_tokenizer: bool = True) -> LocalModel:
        try:
            return resolver.locate(name, self._progress)
        except (PacelineError, OSError) as error:
            raise self._failure(error) from error


def locate_target(name: str, progress: Progress) -> LocalModel:
    """Leave the weights pending, unless only they can tell whether the model has a head."""
    target = resolver.locate(name, progress)
    model_type = read_json(target.folder / CONFIG).get("model_type")
    may_have_head = may_have_prediction_head(model_type) or model_type in HEAD_MODEL_TYPES
    if may_have_head and not (target.folder / INDEX).is_file():
        return resolver.fetch_weights(target, progress)
    return target
