"""``python -P trying.py EXAMPLE TOLD``: have a client do what an example of it does. Runs among the clients' packages.

Each public function of the example is one thing that a client is to do. How it ended becomes a line of JSON in TOLD:
its name, and what went wrong, if anything did.
"""

import importlib.util
import json
import sys
import traceback
from pathlib import Path
from types import FunctionType

NAME = "example"  # not the file's, which is the client's own


def main() -> None:
    example, told = map(Path, sys.argv[1:])
    spec = importlib.util.spec_from_file_location(NAME, example)
    assert spec is not None
    assert spec.loader is not None
    sys.modules[NAME] = module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    functions = [each for each in vars(module).values() if isinstance(each, FunctionType) and each.__module__ == NAME]
    for function in functions:
        if function.__name__.startswith("_"):
            continue
        wrong = ""
        try:
            function()
        except Exception as error:  # noqa: BLE001 - whatever a client raises
            traceback.print_exc()
            wrong = f"{type(error).__name__}: {error}"
        with told.open("a") as file:
            file.write(json.dumps([function.__name__, wrong]) + "\n")


if __name__ == "__main__":
    main()
