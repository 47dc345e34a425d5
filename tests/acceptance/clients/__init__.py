"""Does the client people have work, as it is? See ``__main__``."""
