"""Builds a target cache from prompts, in two phases that can run separately.

First, the engine generates completions in large batches without speculation, and appends each finished turn to a file.
Second, it prefills each prompt with its completion, and writes the hidden states of the chosen layers to the cache.
Because the engine is batch-invariant, the results depend only on the target, the prompt and the recipe, and not on
batching, restarts or the number of processes.
"""
