"""The SDK as a distribution of its own, and gRPC from other languages."""
