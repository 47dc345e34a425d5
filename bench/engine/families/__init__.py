"""Recent model families in their real shapes, with random weights."""
