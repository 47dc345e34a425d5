"""The command-line argument of the checks that run over a folder of chat templates."""

from argparse import ArgumentTypeError
from pathlib import Path


def add_template_folder(options):
    options.add_argument("templates", metavar="folder", type=_templates_in, help="a folder of .jinja files")


def _templates_in(folder):
    if paths := sorted(Path(folder).glob("*.jinja")):
        return paths
    raise ArgumentTypeError(f"{folder} has no .jinja files")
