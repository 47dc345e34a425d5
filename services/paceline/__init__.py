"""Paceline: distributed speculative decoding."""

from paceline._bundled_sdk import prefer_bundled_sdk

prefer_bundled_sdk()
