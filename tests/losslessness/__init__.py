"""Proofs by exact enumeration that speculation keeps the target's distribution."""
