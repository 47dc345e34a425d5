"""Click commands for the ``python -m`` programs."""

import re
import sys
from collections.abc import Sequence
from typing import Any

import click

from paceline.common.runtime.programs.locales import substitute_unencodable_output
from paceline.common.runtime.programs.suggestions import suggesting_commands

_OPTION = re.compile(r"--?[A-Za-z].*|--")  # a negative number is a value


class ListOption(click.Option):
    """An option with one or more values, as in ``--prompts a b c``."""

    def __init__(self, names: Sequence[str], **kwargs: Any) -> None:
        super().__init__(names, multiple=True, **kwargs)


class Command(click.Command):
    """A command with ``-h`` and ``--version``. Its name is what the user types, such as ``paceline train``."""

    def __init__(self, name: str, **kwargs: Any) -> None:
        settings = {"help_option_names": ["-h", "--help"], "max_content_width": 120, "show_default": True}
        super().__init__(name, context_settings=settings, **kwargs)
        click.version_option(package_name="paceline", prog_name="paceline")(self)

    def run(self, arguments: Sequence[str] | None = None) -> Any:
        """Return the callback's result. Raises SystemExit after a usage error, ``--help`` or ``--version``.

        Unlike click's ``main``, this lets KeyboardInterrupt and OSError through to the caller.
        """
        substitute_unencodable_output()
        arguments = sys.argv[1:] if arguments is None else arguments
        try:
            with suggesting_commands(), self.make_context(self.name, list(arguments)) as ctx:
                return self.invoke(ctx)
        except click.ClickException as error:
            error.show()
            raise SystemExit(error.exit_code) from None
        except click.exceptions.Exit as error:
            raise SystemExit(error.exit_code) from None

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Click has no options with a variable number of values, so repeat a ``ListOption`` before each of them."""
        lists = {name for param in self.params if isinstance(param, ListOption) for name in param.opts}
        expanded: list[str] = []
        for argument in args:
            if len(expanded) >= 2 and expanded[-2] in lists and not _OPTION.fullmatch(argument):
                expanded.append(expanded[-2])
            expanded.append(argument)
        return super().parse_args(ctx, expanded)

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the epilog without rewrapping it."""
        if self.epilog:
            formatter.write(f"\n{self.epilog}\n")


class Group(Command, click.Group):
    command_class = Command
