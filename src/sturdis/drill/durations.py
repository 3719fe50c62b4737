"""Convert durations in a drill file, such as `500ms` or `2 min`, to each field's unit."""

from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any

from msgspec import inspect

from sturdis.drill.fault_options import UNITS_PER_SECOND_KEY
from sturdis.model.spec.yaml_lines import KeyPath, ParsedYaml, YamlProblem, format_key_path
from sturdis.text import units


def convert(text: ParsedYaml, model: type) -> tuple[ParsedYaml, list[YamlProblem]]:
    """Convert duration strings in `model`'s time fields to numbers, collecting any errors.

    Numbers are left unchanged, as are invalid values, which msgspec reports later.
    """
    problems: list[YamlProblem] = []

    def visit(value: Any, kind: inspect.Type, path: KeyPath) -> Any:
        match kind, value:
            case inspect.Metadata(extra=dict(extra)), str() if UNITS_PER_SECOND_KEY in extra:
                try:
                    return _convert_duration(value, extra[UNITS_PER_SECOND_KEY], kind.type)
                except ValueError as error:
                    problems.append(
                        YamlProblem(text.get_line_number(path), f"{format_key_path(path)}: {error}")
                    )
            case inspect.TupleType(item_types=kinds), list() if len(kinds) == len(value):
                pairs = enumerate(zip(value, kinds, strict=True))
                return [visit(item, inner, (*path, index)) for index, (item, inner) in pairs]
            case _, dict():
                fields = dict(_iter_struct_fields(kind, value))
                return {
                    key: visit(item, fields[key], (*path, key)) if key in fields else item
                    for key, item in value.items()
                }
        return value

    return ParsedYaml(visit(text.plain, _type_info(model), ()), text.node), problems


@cache
def _type_info(model: type) -> inspect.Type:
    return inspect.type_info(model)


def _iter_struct_fields(
    kind: inspect.Type, value: Mapping[str, Any]
) -> Iterator[tuple[str, inspect.Type]]:
    """Yield the key and type of each field of the struct that matches the tag in `value`."""
    for member in kind.types if isinstance(kind, inspect.UnionType) else (kind,):
        if (
            isinstance(member, inspect.StructType)
            and value.get(member.tag_field or "") == member.tag
        ):
            yield from ((field.encode_name, field.type) for field in member.fields)


def _convert_duration(duration: str, per_second: int, kind: inspect.Type) -> float:
    number = round(units.parse_duration(duration, bare_unit=1 / per_second) * per_second, 6)
    if not isinstance(kind, inspect.IntType):
        return number
    if not number.is_integer():
        raise ValueError(f"{duration!r} is not a whole number of milliseconds")
    return int(number)
