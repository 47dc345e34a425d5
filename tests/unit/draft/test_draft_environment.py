"""The environment in which a draft worker imports torch."""

import os
import subprocess
import sys


def test_torch_compiles_no_kernels_in_a_draft_worker() -> None:
    script = "import paceline.draft, torch; assert torch._native.common_utils.check_native_jit_disabled()"
    environment = {name: value for name, value in os.environ.items() if name != "TORCH_DISABLE_NATIVE_JIT"}
    subprocess.run([sys.executable, "-c", script], env=environment, check=True)
