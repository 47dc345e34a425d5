"""Readers for the files that users write or export: YAML, prompts and traffic traces. Each kind has exactly one."""
