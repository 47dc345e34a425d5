"""The SDK's tests. `make sdk` also runs them without the server, on the oldest Python that the SDK supports."""
