"""Click commands for the ``python -m`` programs.

Earlier releases parsed these command lines with argparse. To keep them valid, arguments are normalised before click
parses them: an option may be abbreviated to a unique prefix, and a ``ListOption`` takes several values.
"""

import re
import sys
import warnings
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import click

from paceline.runtime.programs.aliases import OPTION_ALIASES
from paceline.runtime.programs.locales import substitute_unencodable_output
from paceline.runtime.programs.suggestions import suggesting
from paceline.types.deprecation import PacelineDeprecationWarning, warn_renamed

_OPTION = re.compile(r"--?[A-Za-z]\S*|--")  # a negative number is a value


def redirect_deprecation_warnings(report: Callable[[str], object]) -> None:
    """Pass each of Paceline's deprecation warnings to ``report`` once, as plain text without a source location."""
    show_default = warnings.showwarning

    def show(message: Warning | str, category: type[Warning], *args: Any, **kwargs: Any) -> None:
        if issubclass(category, PacelineDeprecationWarning):
            report(str(message))
        else:
            show_default(message, category, *args, **kwargs)

    if not sys.warnoptions:  # -W and PYTHONWARNINGS take precedence
        warnings.simplefilter("default", PacelineDeprecationWarning)
    warnings.showwarning = show


@contextmanager
def print_deprecation_warnings() -> Iterator[None]:
    with warnings.catch_warnings():
        redirect_deprecation_warnings(lambda message: click.echo(f"warning: {message}", err=True))
        yield


class ListOption(click.Option):
    """An option with one or more values, as in ``--prompts a b c``. If it is repeated, the last list wins."""

    def __init__(self, names: Sequence[str], **kwargs: Any) -> None:
        super().__init__(names, multiple=True, **kwargs)


class Command(click.Command):
    """A command with ``-h`` and ``--version``. Its name is what the user types, such as ``paceline train``.

    Args:
        shorthands: flags that stand for other arguments. They are replaced in place, so their order is preserved.
    """

    def __init__(self, name: str, *, shorthands: Mapping[str, Sequence[str]] | None = None, **kwargs: Any) -> None:
        settings = {"help_option_names": ["-h", "--help"], "max_content_width": 120, "show_default": True}
        super().__init__(name, context_settings=settings, **kwargs)
        self.aliases = OPTION_ALIASES.get(name.removeprefix("paceline "), {})
        self._shorthands = shorthands or {}
        click.version_option(package_name="paceline", prog_name="paceline")(self)

    def run(self, arguments: Sequence[str] | None = None) -> Any:
        """Return the callback's result. Raises SystemExit after a usage error, ``--help`` or ``--version``.

        Unlike click's ``main``, this lets KeyboardInterrupt and OSError through to the caller.
        """
        substitute_unencodable_output()
        arguments = sys.argv[1:] if arguments is None else arguments
        try:
            with suggesting(arguments), self.make_context(self.name, list(arguments)) as ctx:
                return self.invoke(ctx)
        except click.ClickException as error:
            error.show()
            raise SystemExit(error.exit_code) from None
        except click.exceptions.Exit as error:
            raise SystemExit(error.exit_code) from None

    def options(self, ctx: click.Context) -> dict[str, click.Option]:
        """Return the options by each of their current names."""
        return {name: param for param in self.get_params(ctx) if isinstance(param, click.Option) for name in param.opts}

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        with print_deprecation_warnings():
            args = self._normalise(ctx, deque(args))
        return super().parse_args(ctx, args)

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the epilog without rewrapping it."""
        if self.epilog:
            formatter.write(f"\n{self.epilog}\n")

    def _normalise(self, ctx: click.Context, pending: deque[str]) -> list[str]:
        options = self.options(ctx)
        result: list[str] = []
        lists: dict[str, list[str]] = {}
        while pending and pending[0] != "--":
            if not ctx.allow_interspersed_args and not pending[0].startswith("-"):
                break  # the rest belongs to a subcommand
            arg = pending.popleft()
            name, equals, value = arg.partition("=")
            name = self._current_name(ctx, name)
            option = options.get(name)
            if option is None:
                result.append(arg)
            elif option.is_flag:
                result += self._shorthands.get(name + equals, [name + equals + value])
            else:
                values = [value] if equals else _take_values(ctx, name, option, pending)
                if isinstance(option, ListOption):
                    lists[name] = values
                else:
                    result += [name, *values]
        return [*result, *(f"{name}={value}" for name, values in lists.items() for value in values), *pending]

    def _current_name(self, ctx: click.Context, name: str) -> str:
        """Expand an abbreviation and replace a deprecated name. Anything else is returned unchanged."""
        known = [*self.options(ctx), *self.aliases]
        if name.startswith("--") and name not in known:
            matches = [candidate for candidate in known if candidate.startswith(name)]
            # Renaming an option must not make a released abbreviation ambiguous.
            matches = [match for match in matches if match not in self.aliases.values()] or matches
            if len(matches) > 1:
                candidates = ", ".join(self.aliases.get(match, match) for match in matches)
                raise click.BadOptionUsage(name, f"Option '{name}' is ambiguous: it could be {candidates}.", ctx)
            name = matches[0] if matches else name
        if name in self.aliases:
            warn_renamed("option", name, self.aliases[name])
        return self.aliases.get(name, name)


class Group(Command, click.Group):
    command_class = Command


def _take_values(ctx: click.Context, name: str, option: click.Option, pending: deque[str]) -> list[str]:
    """Remove an option's values from ``pending``. Click alone would take a following option for the value."""
    values: list[str] = []
    while pending and not _OPTION.fullmatch(pending[0]) and (not values or isinstance(option, ListOption)):
        values.append(pending.popleft())
    if not values:
        raise click.BadOptionUsage(name, f"Option '{name}' requires an argument.", ctx)
    return values
