"""EAGLE-3 (arXiv 2503.01840): an autoregressive drafter that reads the target's hidden states, then its own."""
