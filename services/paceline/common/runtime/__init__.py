"""Shared service infrastructure: gRPC and HTTP servers, authentication, status codes and process lifecycle."""

import os

# gRPC reads this on import. By default its core logs a line for every malformed header that a client sends.
os.environ.setdefault("GRPC_VERBOSITY", "NONE")
