"""The service that scales both pools: it looks, has ``scaling`` decide, and applies it."""
