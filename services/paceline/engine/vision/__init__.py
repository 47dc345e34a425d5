"""Images on the native engine: transformers' processors and vision towers, and their rows in a step."""
