"""The SDK's own copy of the protocol's messages. `make proto` generates the ``_pb2`` modules."""
