"""Commands about answers that were given: who wrote them, and under which rules."""
