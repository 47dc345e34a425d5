"""How drafts reach the verifier, in virtual time."""
