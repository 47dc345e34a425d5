"""Loads a routes file together with its classifiers."""

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass
from importlib.metadata import entry_points
from pathlib import Path

from paceline.common.config.loading import load
from paceline.common.types.errors import InvalidRequest, quoted, reason_of
from paceline.router.routes.classifier import Classifier, LinearClassifier, read_classifier
from paceline.router.routes.schema import ClassifierSource, RoutesConfig

PLUGIN_GROUP = "paceline.classifiers"


@dataclass(frozen=True, slots=True)
class Routes:
    config: RoutesConfig
    classifiers: Mapping[str, Classifier]
    version: str  # the file's label plus a hash of its content and weights, which reveals edits that kept the label


def read_routes_config(path: str) -> RoutesConfig:
    """Raises InvalidRequest, also for a file without a version, which may be empty because it is being written."""
    config = load(RoutesConfig, path, option="routes")
    if not config.version:
        raise InvalidRequest("version", expected="a label for the routes", got=None, hint=f"in {path}")
    return config


def load_routes(config: RoutesConfig, loaded: Mapping[str, Classifier] | None = None) -> Routes:
    """Load the classifiers that are not among ``loaded``.

    Raises InvalidRequest if a classifier cannot be loaded, or lacks a class that a rule names.
    """
    loaded = loaded or {}
    classifiers = {name: loaded.get(name) or _load_classifier(source) for name, source in config.classifiers.items()}
    trained = {name: found for name, found in classifiers.items() if isinstance(found, LinearClassifier)}
    for rule in (rule for route in config.routes.values() for rule in route.rules if rule.classifier in trained):
        if rule.predicts not in (classes := trained[rule.classifier].classes):
            hint = f"in rule {rule.name}"
            raise InvalidRequest("predicts", expected=f"one of {list(classes)}", got=rule.predicts, hint=hint)
    # Paths are left out, because they can differ between routers that have the same routes.
    content = config.model_dump_json(exclude={"classifiers": {"__all__": {"weights_file"}}})
    content += "".join(classifier.model_dump_json() for classifier in trained.values())
    return Routes(config, classifiers, f"{config.version}@{hashlib.sha256(content.encode()).hexdigest()[:12]}")


def _load_classifier(source: ClassifierSource) -> Classifier:
    if source.weights_file:
        return read_classifier(Path(source.weights_file))
    plugins = entry_points(group=PLUGIN_GROUP)
    if source.plugin not in plugins.names:
        expected = f"an installed entry point of {PLUGIN_GROUP} ({', '.join(sorted(plugins.names)) or 'there is none'})"
        raise InvalidRequest("plugin", expected=expected, got=source.plugin)
    try:
        classifier: Classifier = plugins[source.plugin].load()(**source.options)
    except Exception as error:
        problem = f"{quoted(source.plugin)} failed to load: {type(error).__name__}: {reason_of(error)}"
        raise InvalidRequest("plugin", problem=problem) from error
    return classifier
