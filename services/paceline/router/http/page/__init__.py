"""The web page at ``/``: its static files and their handler."""
