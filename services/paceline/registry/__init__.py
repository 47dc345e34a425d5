"""Worker discovery for routers: a static list, heartbeats in Redis, or Kubernetes EndpointSlices."""
