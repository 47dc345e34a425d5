"""The audit log: what its records say, how they are chained and written, and how they are read and verified."""
