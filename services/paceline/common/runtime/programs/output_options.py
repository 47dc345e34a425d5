"""Declares the options that name an output, and checks them before a command starts its work."""

from pathlib import Path

import click

from paceline.common.files.outputs import FileKind, FolderKind, check_output


class OutputPath(click.Path):
    """The type of every parameter that names an output. Its command calls ``check_outputs``."""

    def __init__(self, kind: FileKind | FolderKind) -> None:
        super().__init__(path_type=Path, readable=False)
        self.kind = kind


def check_outputs(*inputs: Path | None) -> None:
    """Raise InvalidRequest if an output of the running command would replace an input or a file of the user's."""
    context, taken = click.get_current_context(), list(inputs)
    for parameter in context.command.params:
        if isinstance(parameter.type, OutputPath):
            name = parameter.opts[0] if isinstance(parameter, click.Option) else parameter.human_readable_name
            value = context.params[str(parameter.name)]
            for path in filter(None, value if parameter.multiple else [value]):
                check_output(name, path, parameter.type.kind, taken)
                taken.append(path)
