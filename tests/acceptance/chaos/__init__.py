"""Does anybody lose an answer, whatever happens to a cluster? See ``__main__``."""
