"""The prefix cache, which spares prefills, and target caches, which hold training data for drafters."""
