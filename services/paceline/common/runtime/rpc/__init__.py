"""gRPC servers and calls: limits, authentication, status codes and circuit breakers."""
