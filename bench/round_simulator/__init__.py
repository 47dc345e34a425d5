"""The services' cores in virtual time, for the advisor, benchmarks and fault tests."""
