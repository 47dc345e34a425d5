"""The Kubernetes service that applies the planner's decisions."""
