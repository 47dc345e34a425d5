"""Where routers find workers: a static list, heartbeats in Redis, or the EndpointSlices of Kubernetes."""
