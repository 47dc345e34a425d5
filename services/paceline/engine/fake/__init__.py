"""A fake model and engine for tests, simulations and clusters without weights."""
