"""Commands that inspect past requests: token provenance, failures and guardrails."""
