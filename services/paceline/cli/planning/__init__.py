"""Commands about how many workers there should be."""
