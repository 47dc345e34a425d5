"""Drafters propose the tokens that the target verifies. ``interface`` defines their protocols."""
