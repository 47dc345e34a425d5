"""Gets a session's drafts: from which drafter, when, and how they reach the verifier."""
