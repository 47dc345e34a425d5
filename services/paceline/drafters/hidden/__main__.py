"""``python -m paceline.drafters.hidden``, which ``paceline drafter`` runs."""

from collections.abc import Sequence
from functools import partial
from pathlib import Path

import click
import torch

from paceline.common.files import output_kinds
from paceline.common.files.outputs import stamp
from paceline.common.runtime.programs.arguments import Group
from paceline.common.runtime.programs.command import report_error
from paceline.common.runtime.programs.output_options import OutputPath, check_outputs
from paceline.common.types.errors import PacelineError
from paceline.drafters.hidden import checkpoint, convert
from paceline.engine.loader import names, resolver
from paceline.engine.loader.checkpoint.model_files import CONFIG

_DTYPES = {"bfloat16": torch.bfloat16, "float32": torch.float32}
_log = partial(click.echo, err=True)
_model_option = click.option(
    "--model", default=names.DEMO, help="Target model: demo, a folder, a GGUF file or a Hugging Face id."
)
_dtype_option = click.option(
    "--dtype", type=click.Choice(list(_DTYPES)), default="bfloat16", help="Data type of the stored weights."
)

command = Group("paceline drafter", help="Convert drafters to and from the checkpoint formats of other projects.")


@command.command("export")
@click.argument("folder", type=Path)
@click.argument("out", type=OutputPath(output_kinds.DRAFTER))
@click.option(
    "--format", "layout", type=click.Choice(convert.FORMATS), default=convert.SPECULATORS, help="Format to write."
)
@click.option("--verifier", help="Target model name to record in the exported config.  [default: the target's folder]")
@_model_option
@_dtype_option
def export_drafter(folder: Path, out: Path, *, layout: str, verifier: str | None, model: str, dtype: str) -> None:
    """Export the drafter in FOLDER to OUT, for vLLM speculators or DeepSpec."""
    check_outputs(*folder.glob("*"))
    target = resolver.resolve(model, _log)
    drafter = convert.load_for_export(folder, target)
    convert.export(drafter, out, form=layout, verifier=verifier or str(target.folder), dtype=_DTYPES[dtype])
    _finish(out)


@command.command("import")
@click.argument("folder", type=Path)
@click.argument("out", type=OutputPath(output_kinds.DRAFTER))
@click.option("--int8", is_flag=True, help="Quantise the large matrices to 8 bits.")
@_model_option
@_dtype_option
def import_drafter(folder: Path, out: Path, int8: bool, model: str, dtype: str) -> None:
    """Import the speculators, DeepSpec or EAGLE-3 drafter in FOLDER to OUT."""
    check_outputs(*folder.glob("*"))
    drafter = convert.import_drafter(folder, resolver.resolve(model, _log))
    checkpoint.save(out, drafter, dtype=_DTYPES[dtype], int8=int8)
    _finish(out)


def _finish(out: Path) -> None:
    stamp(out / CONFIG, output_kinds.DRAFTER_CONFIG)
    stamp(out / checkpoint.WEIGHTS, output_kinds.DRAFTER_WEIGHTS)
    _log(out)


def main(arguments: Sequence[str] | None = None) -> int:
    """Return the exit code: 0 on success, 1 on failure, 2 for invalid arguments."""
    try:
        command.run(arguments)
    except PacelineError as error:
        return report_error(error)
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
