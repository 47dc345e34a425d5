"""Vercel's AI SDK, with OpenAI's provider and its defaults."""

import json
import subprocess
from pathlib import Path

import tides


def _converse(version, mode):
    questions, answers = zip(*tides.CONVERSATION, strict=True)
    output = subprocess.check_output(["node", Path(__file__).with_suffix(".cjs"), version, mode, *questions])
    assert json.loads(output) == list(answers), output


def version_6():
    _converse("6", "whole")


def version_6_streamed():
    _converse("6", "streamed")


def version_7():
    _converse("7", "whole")


def version_7_streamed():
    _converse("7", "streamed")
