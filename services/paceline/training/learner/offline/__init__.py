"""``paceline adapt``: fine-tunes a draft model without traffic, on answers that it has the target generate."""
