"""A request's images: which of them its model gets, and their way to the verifiers."""
