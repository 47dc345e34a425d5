"""Backend-independent parts of linear layers, attention and quantisation."""
