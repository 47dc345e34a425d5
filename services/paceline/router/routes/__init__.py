"""Model routes: their file, the choice of a model, and classifiers."""
