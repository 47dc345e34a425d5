"""The verifier for engines that schedule their own steps and own their KV cache, such as vLLM."""
