"""Model definitions, and access to their hidden states."""
