"""The ``paceline`` command line. ``main`` finds each command in the package of its subject."""
