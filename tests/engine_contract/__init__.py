"""The contract that the verifier must meet with every engine, and its runs on the engines that need no vLLM."""
