"""The run of `make gpu`."""
