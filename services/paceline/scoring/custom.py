"""Loads a user's own scorer."""

import importlib
import importlib.util
import inspect
import sys
from pathlib import Path
from types import ModuleType
from typing import cast

from paceline.common.types.errors import InvalidRequest, quoted, reason_of
from paceline.scoring.scorers import Scorer


def load_scorer(name: str, option: str = "scorer") -> Scorer:
    """Import ``module:function`` or ``file.py:function``, which runs its code. Raises InvalidRequest for ``option``."""
    location, _, attribute = name.rpartition(":")
    try:
        module = _import_file(Path(location)) if location.endswith(".py") else importlib.import_module(location)
    except (Exception, SystemExit) as error:
        problem = f"{quoted(location)} cannot be imported: {type(error).__name__}: {error}"
        raise InvalidRequest(option, problem=problem) from error
    function = getattr(module, attribute, None)
    if not callable(function) or inspect.iscoroutinefunction(function):
        raise InvalidRequest(option, expected=f"a synchronous function in {location}", got=attribute)
    try:
        inspect.signature(function).bind("answer", "reference")
    except (TypeError, ValueError) as error:
        expected = "a function that takes (answer, reference)"
        raise InvalidRequest(option, expected=expected, got=name, hint=reason_of(error)) from error
    return cast(Scorer, function)


def _import_file(path: Path) -> ModuleType:
    spec = importlib.util.spec_from_file_location(f"_paceline_scorer_{path.stem}", path)
    assert spec is not None
    assert spec.loader is not None
    module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)  # dataclasses look their module up there
    sys.path.append(str(path.resolve().parent))  # like a script, it may import the files beside it
    spec.loader.exec_module(module)
    return module
