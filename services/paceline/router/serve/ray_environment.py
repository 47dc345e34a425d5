"""The temporary folder, environment variables and clean-up process of the router's private Ray instance."""

import os
import secrets

from paceline.common.runtime.programs import reaper
from paceline.common.runtime.programs.scratch import Scratch
from paceline.common.types.errors import Unavailable

MAX_LOG_BYTES = 8 << 20

# Ray reads these on import, and the processes that it starts inherit them.
_ENVIRONMENT = {
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_USAGE_STATS_PROMPT_ENABLED": "0",
    # Keeps Ray's own daemons on loopback: without a "cluster", the node's address is 127.0.0.1, on Linux as well.
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
    # Serve's replica-to-replica port unpickles what it gets, also from other local users: it needs a token.
    "RAY_AUTH_MODE": "token",
    "RAY_SERVE_RUN_USER_CODE_IN_SEPARATE_THREAD": "0",  # one event loop per replica: servers and router share it
    # With its defaults, idle Ray takes 8 % of a core from an engine on the same machine.
    "RAY_SERVE_CONTROL_LOOP_INTERVAL_S": "0.25",  # the longest that this delays replacing a dead replica
    "RAY_enable_metrics_collection": "0",  # Ray's own metrics are unused
    "RAY_grpc_enable_http_proxy": "0",  # all of its connections are local
    "RAY_ENABLE_UV_RUN_RUNTIME_ENV": "0",  # under `uv run`, Ray would copy the working directory for its workers
    "RAY_preload_python_modules": "paceline.router.serve.preload",
    "RAY_SERVE_LOG_TO_STDERR": "0",
    # Ray logs over 100 MB a day, and by default keeps gigabytes of each log in the temporary folder.
    "RAY_ROTATION_MAX_BYTES": str(MAX_LOG_BYTES),
    "RAY_ROTATION_BACKUP_COUNT": "1",
    "RAY_worker_niceness": "0",  # at the default of 15, busy workers starve the replicas of CPU
    "SERVE_SOCKET_REUSE_PORT_ENABLED": "0",
}
_UNSET_VARIABLES = ("RAY_ADDRESS", "RAY_AUTH_TOKEN_PATH", "RAY_NAMESPACE", "RAY_TMPDIR")  # these point at another Ray
# These would set a runtime environment, whose agent does not run; see ray_patches.py.
_RUNTIME_ENV_VARIABLES = ("RAY_JOB_CONFIG_JSON_ENV_VAR", "RAY_RUNTIME_ENV_HOOK")


class RayStartError(Unavailable):
    """Ray did not start, which can happen on a busy machine. A new process may succeed."""


class RayEnvironment:
    """On exit, or if this process dies, the reaper kills Ray's processes and removes the folder."""

    def __init__(self) -> None:
        self._scratch = Scratch()
        self.folder = self._scratch.folder
        self.ray_folder = f"{self.folder}/r"  # nested, because Ray opens its folder to all users
        for name in (*_UNSET_VARIABLES, *_RUNTIME_ENV_VARIABLES):
            os.environ.pop(name, None)
        os.environ.update(_ENVIRONMENT)
        os.environ["RAY_AUTH_TOKEN"] = secrets.token_hex(32)  # in the environment, so that none is written to $HOME
        os.environ[reaper.MARKER_VARIABLE] = self.folder

    def __enter__(self) -> RayEnvironment:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._scratch.close()
