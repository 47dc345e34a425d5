"""What the HTTP API keeps between requests: responses, idempotency keys, and the answers to those keys."""
