"""Model definitions and their preparation for serving."""
