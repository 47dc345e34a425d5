"""KV state in pages: who holds them, what is shared, and the tensors behind them."""
