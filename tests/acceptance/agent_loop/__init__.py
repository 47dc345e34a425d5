"""A tool loop with reasoning on a real model, through three client libraries."""
