"""A gRPC channel to one address, and its RPCs."""

from __future__ import annotations

from types import ModuleType
from typing import Any
from weakref import WeakSet

import grpc

from paceline_client._config import Metadata, channel_options
from paceline_client._proto import generation_pb2

_SERVICE = "/paceline.v1.GenerationService"


class Channel:
    """``api`` is the module ``grpc`` or ``grpc.aio``."""

    def __init__(self, api: ModuleType, address: str, credentials: grpc.ChannelCredentials | None) -> None:
        if credentials is None:
            channel = api.insecure_channel(address, channel_options(address))
        else:
            channel = api.secure_channel(address, credentials, channel_options(address))
        self.close = channel.close
        self.streams: WeakSet[Any] = WeakSet()
        self._generate = channel.unary_stream(
            f"{_SERVICE}/Generate",
            request_serializer=generation_pb2.GenerateRequest.SerializeToString,
            response_deserializer=generation_pb2.GenerateResponse.FromString,
        )
        self.list_models = channel.unary_unary(
            f"{_SERVICE}/ListModels",
            request_serializer=generation_pb2.ListModelsRequest.SerializeToString,
            response_deserializer=generation_pb2.ListModelsResponse.FromString,
        )

    def generate(self, request: generation_pb2.GenerateRequest, *, timeout: float | None, metadata: Metadata) -> Any:
        call = self._generate(request, timeout=timeout, metadata=metadata)
        self.streams.add(call)
        return call
