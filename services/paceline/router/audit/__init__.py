"""The audit log: its records, hash chain, writer and reader."""
