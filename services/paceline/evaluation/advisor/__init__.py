"""``paceline advise``: predicts, without a cluster, what speculation gains on a user's prompts."""
