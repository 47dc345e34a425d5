"""Configuration schemas of the services. Field docstrings are user-facing: they become ``--help`` and the docs."""
