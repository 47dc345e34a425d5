"""Types and errors shared by all services. Only ``wire``, their protobuf mapping, depends on protobuf."""
