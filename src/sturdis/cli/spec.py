"""`sturdis spec`: show the settings in sturdis.yaml or print its schema."""

from pathlib import Path

import click

from sturdis.cli.shared.help import SturdisGroup
from sturdis.cli.shared.options import json_option, spec_option
from sturdis.cli.shared.output import Output


@click.group(cls=SturdisGroup)
def command() -> None:
    """Show the settings in sturdis.yaml, or print its schema."""


@command.command
@spec_option()
@json_option
@click.pass_obj
def show(output: Output, spec_file: Path | None, environment: str | None) -> None:
    """Show every setting with its value and description.

    Also shows where each value comes from. The output is a valid sturdis.yaml, so you can use it
    as a starting point for your own.
    """
    import msgspec

    from sturdis.model.spec import environments, load
    from sturdis.model.spec import show as specshow

    file = load.load_spec_file(spec_file)
    if output.json:
        values = msgspec.to_builtins(file.get_deployment(environment).spec)
        overlays = file.overlays if environment is None else {}
        output.print_json(values | {environments.ENVIRONMENTS_KEY: overlays})
    else:
        output.text(specshow.render_annotated_yaml(file, environment))


@command.command
@json_option
@click.pass_obj
def schema(output: Output) -> None:
    """Print the JSON Schema for sturdis.yaml.

    Editors use the schema to validate the file and to complete its keys.
    """
    from sturdis.model.spec import schema as specschema

    if output.json:
        output.print_json(specschema.build_schema())
    else:
        import json

        output.text(json.dumps(specschema.build_schema(), indent=2, ensure_ascii=False))
