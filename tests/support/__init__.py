"""Helpers and pytest plugins that the tests of several packages share."""
