"""The Paceline SDK. ``Client`` is blocking and ``AsyncClient`` uses asyncio. Both resume after a router failure.

with Client("127.0.0.1:9000") as client, client.stream("Once upon", max_tokens=64) as stream:
    for chunk in stream:
        print(chunk.text, end="")
print(stream.speculation.accepted_length)
"""

from paceline_client._async_client import AsyncChatStream, AsyncClient, AsyncStream
from paceline_client._chat import ChatResponse, Message, Tool, ToolCall
from paceline_client._errors import (
    AuthenticationError,
    ConnectionLostError,
    DeadlineExceededError,
    InvalidRequestError,
    NotFoundError,
    OutputParseError,
    OverloadedError,
    PacelineError,
    ServerError,
    StreamClosedError,
    UnavailableError,
)
from paceline_client._options import ChatOptions, GenerateOptions, RequestOptions, Speculation
from paceline_client._retry import RetryPolicy
from paceline_client._sync_client import ChatStream, Client, Stream
from paceline_client._types import (
    Chunk,
    Finish,
    FinishReason,
    Generation,
    Model,
    Partial,
    Route,
    SpeculationMetrics,
    Started,
    Token,
    TokenLogprobs,
    TokenSource,
    ToolCallDelta,
    Usage,
)

__all__ = [
    "AsyncChatStream",
    "AsyncClient",
    "AsyncStream",
    "AuthenticationError",
    "ChatOptions",
    "ChatResponse",
    "ChatStream",
    "Chunk",
    "Client",
    "ConnectionLostError",
    "DeadlineExceededError",
    "Finish",
    "FinishReason",
    "GenerateOptions",
    "Generation",
    "InvalidRequestError",
    "Message",
    "Model",
    "NotFoundError",
    "OutputParseError",
    "OverloadedError",
    "PacelineError",
    "Partial",
    "RequestOptions",
    "RetryPolicy",
    "Route",
    "ServerError",
    "Speculation",
    "SpeculationMetrics",
    "Started",
    "Stream",
    "StreamClosedError",
    "Token",
    "TokenLogprobs",
    "TokenSource",
    "Tool",
    "ToolCall",
    "ToolCallDelta",
    "UnavailableError",
    "Usage",
]
