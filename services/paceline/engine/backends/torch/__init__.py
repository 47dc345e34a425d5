"""The torch backend, which runs on any device and dtype."""
