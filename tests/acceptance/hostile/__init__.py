"""Requests nobody means well with, and what must hold while they come."""
