"""``python -P run_example.py EXAMPLE RESULTS`` runs one client's example, in the clients' environment.

Each public function of the example is one check. Its outcome is appended to RESULTS as a line of JSON: the function's
name, the error, which is empty on success, and whether the check was skipped.
"""

import importlib.util
import json
import sys
import traceback
from pathlib import Path
from types import FunctionType
from unittest import SkipTest

MODULE_NAME = "example"  # the file's own name would shadow the client's package


def main() -> None:
    example, results = map(Path, sys.argv[1:])
    sys.path.append(str(Path(__file__).parent))  # for the examples' shared modules
    spec = importlib.util.spec_from_file_location(MODULE_NAME, example)
    assert spec is not None
    assert spec.loader is not None
    sys.modules[MODULE_NAME] = module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    functions = [value for value in vars(module).values() if isinstance(value, FunctionType)]
    for function in functions:
        if function.__module__ != MODULE_NAME or function.__name__.startswith("_"):
            continue
        message, skipped = "", False
        try:
            function()
        except SkipTest:
            skipped = True
        except Exception as error:  # noqa: BLE001 - a client may raise anything
            traceback.print_exc()
            message = f"{type(error).__name__}: {error}"
        with results.open("a") as file:
            file.write(json.dumps([function.__name__, message, skipped]) + "\n")


if __name__ == "__main__":
    main()
