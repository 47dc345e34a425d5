"""Commands that send prompts to a cluster."""
