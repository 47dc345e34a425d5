"""Routes that OpenAI's and Anthropic's SDKs can call and Paceline does not implement, each with its error."""

from typing import NamedTuple

from paceline.common.types.errors import InvalidRequest
from paceline.router.http.endpoints import ANTHROPIC, CHAT_COMPLETIONS, Endpoint


class UnsupportedRoutes(NamedTuple):
    routes: tuple[str, ...]  # each a method and a path
    problem: str
    hint: str
    api: Endpoint = CHAT_COMPLETIONS  # gives the error its format

    @property
    def error(self) -> InvalidRequest:
        return InvalidRequest("path", problem=self.problem, hint=self.hint, code="unsupported_endpoint")


def _all_methods(path: str) -> tuple[str, ...]:
    return tuple(f"{method} {path}" for method in ("GET", "POST", "DELETE"))


UNSUPPORTED = (
    UnsupportedRoutes(
        ("POST /v1/embeddings",),
        "embeddings are not supported, because Paceline only generates text",
        "use another server for an embedding model",
    ),
    UnsupportedRoutes(
        ("GET /v1/chat/completions", *_all_methods("/v1/chat/completions/{rest:path}")),
        "stored chat completions are not supported",
        "use /v1/responses, which stores its responses",
    ),
    UnsupportedRoutes(
        ("GET /v1/responses",), "WebSocket connections are not supported", "send POST with `stream: true`"
    ),
    UnsupportedRoutes(
        ("POST /v1/responses/{id}/cancel",),
        "background responses are not supported",
        "close its connection to cancel a response",
    ),
    UnsupportedRoutes(
        ("POST /v1/responses/compact",), "compaction is not supported", "ask the model for a summary, and send that"
    ),
    UnsupportedRoutes(
        ("POST /v1/conversations", *_all_methods("/v1/conversations/{rest:path}")),
        "the Conversations API is not supported",
        "use previous_response_id",
    ),
    UnsupportedRoutes(
        ("DELETE /v1/models/{model:path}",), "deleting a model is not supported", "its operator can stop its verifiers"
    ),
    UnsupportedRoutes(
        (*_all_methods("/v1/messages/batches"), *_all_methods("/v1/messages/batches/{rest:path}")),
        "message batches are not supported",
        "send the requests concurrently, and the server batches them",
        ANTHROPIC,
    ),
)
