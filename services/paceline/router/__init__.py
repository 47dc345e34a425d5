"""The router: serves the gRPC and HTTP APIs, admits requests and runs their rounds on the workers."""
