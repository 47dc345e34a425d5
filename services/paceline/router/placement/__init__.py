"""Decides where and when a request starts. The router and the capacity simulator both run this code."""
