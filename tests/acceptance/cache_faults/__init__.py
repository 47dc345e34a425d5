"""Does a broken cache ever cost more than time? See ``__main__``."""
