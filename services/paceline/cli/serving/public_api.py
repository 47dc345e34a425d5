"""Where the HTTP and gRPC APIs of ``paceline serve`` listen, and who may call them."""

import os
from dataclasses import replace

from paceline.common.runtime.machine.ports import is_loopback, require_free
from paceline.common.runtime.programs.command import Progress
from paceline.common.types.errors import InvalidRequest
from paceline.local.spec import ClusterSpec, Configurations
from paceline.router.tenants.auth import load_keys

KEY_VARIABLE = "VLLM_API_KEY"


def with_key_from_environment(spec: ClusterSpec, progress: Progress) -> ClusterSpec:
    key = os.environ.get(KEY_VARIABLE)
    if not key or spec.api_keys or Configurations(spec).router.api_keys_file:
        return spec
    progress(f"requests need the API key in {KEY_VARIABLE}")
    try:
        return replace(spec, api_keys=(key,))
    except InvalidRequest as error:
        raise error.renamed(KEY_VARIABLE) from None


def with_free_grpc_port(spec: ClusterSpec) -> ClusterSpec:
    """Give up a gRPC port that is taken, so that ``--port`` alone is enough to start a second cluster."""
    if spec.grpc_port == spec.http_port or not _can_listen(spec.host, spec.grpc_port):
        return replace(spec, grpc_port=0)
    return spec


def check_default_model(spec: ClusterSpec) -> None:
    """With KEY unset, the shell turns `--api-key $KEY MODEL` into a guessable key for the default model."""
    if not spec.api_keys:
        return
    configs = Configurations(spec)
    is_private = is_loopback(configs.router.http_host) and is_loopback(configs.router.grpc_host)
    if not (is_private or configs.overrides("verifier", "engine.model")):
        expected = "a model when --api-key is used beyond loopback"
        hint = "an unset shell variable may have made the model the key; put MODEL first, as in `paceline serve demo`"
        raise InvalidRequest("MODEL", expected=expected, got=None, hint=hint)


def check_access(spec: ClusterSpec) -> None:
    """Raise InvalidRequest for keys or a host that the router would refuse only after the models were downloaded."""
    router = Configurations(spec).router
    if spec.api_keys and router.api_keys_file:
        hint = "add the key to that file instead"
        raise InvalidRequest("--api-key", expected="no router.api_keys_file", got=router.api_keys_file, hint=hint)
    if not spec.api_keys:
        try:
            load_keys(router)
        except InvalidRequest as error:
            if router.api_keys_file:
                raise
            hint = f"{error.hint}, or pass --api-key KEY"
            raise error.with_hint(hint) from None
    if not _can_listen(spec.host, 0):
        hint = "0.0.0.0 listens on all of them"
        raise InvalidRequest("--host", expected="an address of this machine", got=spec.host, hint=hint)


def _can_listen(host: str, port: int) -> bool:
    try:
        require_free("port", host, port)
    except InvalidRequest, UnicodeError:  # the latter for a name that DNS could not hold
        return False
    return True
