"""The report as one HTML page that has no script and loads nothing."""

import re
from importlib.resources import files

import jinja2

from paceline.common.terminal.table import printable
from paceline.evaluation.advisor.advice import Advice
from paceline.evaluation.advisor.report import content
from paceline.evaluation.advisor.report.plots import plots


def render_html(advice: Advice) -> str:
    environment = jinja2.Environment(
        autoescape=True, finalize=_visible, undefined=jinja2.StrictUndefined, trim_blocks=True, lstrip_blocks=True
    )
    environment.tests["https_url"] = _is_https_url
    template = environment.from_string(files(__package__).joinpath("page.html.jinja").read_text(encoding="utf-8"))
    return template.render(advice=advice, content=content, plots=plots(advice))


def _visible(value: object) -> object:
    """Escape what autoescape lets through: controls, direction overrides, and surrogates, which UTF-8 cannot encode."""
    return printable(value) if type(value) is str else value  # the output of a macro is a subclass, and is markup


def _is_https_url(text: str) -> bool:
    return text.isprintable() and re.fullmatch(r"https://[^\s/]\S*", text) is not None
