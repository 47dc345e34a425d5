"""llama.cpp, built for this processor."""
