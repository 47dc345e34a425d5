"""Connects the Hugging Face hub's library, and turns its failures into errors with a cause and a remedy."""

import contextlib
import errno
import functools
import os
from collections.abc import Iterator
from types import ModuleType
from typing import Any

import huggingface_hub as hf  # imports its submodules on first use

from paceline.common.runtime.http.client import create_client
from paceline.common.runtime.network_settings import BrokenSetting, settings_hint
from paceline.common.types.errors import Unavailable
from paceline.engine.loader.hub.ids import HubId

TIMEOUT_S = 30.0

_MAX_MESSAGE_CHARS = 200
_CHECK_ENDPOINT = "check HF_ENDPOINT and any proxy, or pass a local folder"
_CHECK_ACCESS = "check that HF_TOKEN and any proxy give access to it"
_REMEDIES = {401: _CHECK_ACCESS, 403: _CHECK_ACCESS, 429: "try again later, or set HF_TOKEN for a higher rate limit"}


class Unreachable(Unavailable):
    """The hub gave no answer, so other models would fail too."""

    def __init__(self, repository: str, reason: str) -> None:
        self.reason = reason
        super().__init__(
            f"model {repository} is neither in the local Hugging Face cache nor reachable on the hub ({reason})"
            f"{_missing_path(repository)}; download it on a machine with network access, or pass a local folder"
        )


@contextlib.contextmanager
def connected(hub_id: HubId, licence: str = "") -> Iterator[None]:
    """Surround calls that contact the hub. Raises Unavailable if they fail."""
    _install_client()
    httpx = _httpx()
    try:
        yield
    # Xet, which transfers large files, raises RuntimeError.
    except (OSError, ValueError, RuntimeError, httpx.HTTPError, httpx.InvalidURL, BrokenSetting) as error:
        raise _explain(hub_id, error, licence) from error


def is_lasting(error: BaseException) -> bool:
    """Whether another attempt would fail alike, because the hub refuses the model or is not to be contacted."""
    from huggingface_hub import errors  # noqa: PLC0415  # slow to import

    if isinstance(error, errors.HfHubHTTPError):
        return error.response.status_code in {401, 403, 404}
    if isinstance(error, errors.OfflineModeIsEnabled):
        return True
    return error.__cause__ is not None and is_lasting(error.__cause__)


def _httpx() -> ModuleType:
    from huggingface_hub.utils import httpx  # type: ignore[attr-defined]  # noqa: PLC0415  # slow to import

    return httpx


@functools.cache
def _install_client() -> None:
    hooks = {"request": [_refuse_if_offline]}
    hf.set_client_factory(lambda: create_client(_httpx(), event_hooks=hooks, follow_redirects=True, timeout=TIMEOUT_S))


def _refuse_if_offline(request: Any) -> None:
    """The library leaves this check to its client."""
    from huggingface_hub import errors  # noqa: PLC0415  # slow to import

    if hf.is_offline_mode():
        raise errors.OfflineModeIsEnabled("HF_HUB_OFFLINE is set")


def _explain(hub_id: HubId, error: BaseException, licence: str) -> Unavailable:
    from huggingface_hub import errors  # noqa: PLC0415  # slow to import

    repository = hub_id.repository
    if isinstance(error.__cause__, errors.HfHubHTTPError):  # the client reports some refusals as a lost connection
        error = error.__cause__
    if isinstance(error, errors.GatedRepoError):
        terms = f"its licence ({licence})" if licence else "its licence"
        return Unavailable(
            f"model {repository} is gated; accept {terms} at {hf.constants.ENDPOINT}/{repository}, "
            "and set HF_TOKEN to an access token of that account"
        )
    if isinstance(error, errors.RepositoryNotFoundError):
        return Unavailable(
            f"model {repository} is not on the Hugging Face hub; check the name, or set HF_TOKEN if it is private"
            f"{_missing_path(repository)}"
        )
    if isinstance(error, errors.RevisionNotFoundError):
        return Unavailable(f"model {repository} has no branch, tag or commit named {hub_id.revision or 'main'}")
    for cause in (error, error.__cause__):
        if isinstance(cause, errors.OfflineModeIsEnabled | BrokenSetting):
            return Unreachable(repository, str(cause))
        if isinstance(cause, _httpx().TransportError):
            return Unreachable(repository, _first_line(cause) + settings_hint(hf.constants.ENDPOINT, cause))
    return Unavailable(f"cannot fetch model {repository}: {_describe_failure(error)}")


def _missing_path(repository: str) -> str:
    """Return a clause for an id that may be a mistyped path, or else an empty string."""
    folder = os.path.dirname(repository)
    return f"; there is also no such file or folder in ./{folder}" if os.path.isdir(folder) else ""


def _describe_failure(error: BaseException) -> str:
    from huggingface_hub import errors  # noqa: PLC0415  # slow to import

    if isinstance(error, errors.HfHubHTTPError):
        response = error.response
        remedy = "try again later" if response.is_server_error else _REMEDIES.get(response.status_code, _CHECK_ENDPOINT)
        message = f" ({error.server_message[:_MAX_MESSAGE_CHARS]!r})" if error.server_message else ""
        path = response.url.path  # the rest of the URL may hold credentials
        return f"the hub answered {response.status_code} {response.reason_phrase}{message} for {path}; {remedy}"
    if isinstance(error, errors.HFValidationError):
        return _first_line(error)
    if isinstance(error, ValueError) or isinstance(error.__cause__, errors.FileMetadataError):
        return f"the hub's response is invalid ({_first_line(error.__cause__ or error)}); {_CHECK_ENDPOINT}"
    if isinstance(error, OSError) and (error.filename or error.errno in {errno.ENOSPC, errno.EDQUOT, errno.EROFS}):
        return f"{error}; HF_HOME and PACELINE_HOME must be writable and have free space"
    return _first_line(error)


def _first_line(error: BaseException) -> str:
    return str(error).strip().partition("\n")[0] or type(error).__name__
