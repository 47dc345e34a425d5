"""``python -m paceline.target``: deprecated alias of ``python -m paceline.verifier``."""

import runpy

from paceline.runtime.programs.command import log_deprecation_warnings
from paceline.types.deprecation import warn_renamed

if __name__ == "__main__":
    log_deprecation_warnings()
    warn_renamed("entry point", "python -m paceline.target", "python -m paceline.verifier")
    runpy.run_module("paceline.verifier", run_name="__main__")
