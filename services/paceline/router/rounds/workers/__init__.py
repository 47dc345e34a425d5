"""The router's state for each worker: membership, load, batches and modes."""
