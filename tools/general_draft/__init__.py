"""The training data of the bundled adapter."""
