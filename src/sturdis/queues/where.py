"""Job filters written in CEL, the expression language used by Kubernetes.

CEL cannot run arbitrary code. With its list macros disabled, an expression's time and memory use
are proportional to its length and the job's size. See docs/decisions/queues.md#conditions.
"""

import re
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING

from msgspec import Struct

from sturdis.access import installation
from sturdis.access.bullmq.reader import RawJob
from sturdis.errors import UsageError
from sturdis.queues import cel_values
from sturdis.queues.cel_values import (
    ORDER_PRESERVING_PLACEHOLDERS,
    UNIQUE_PLACEHOLDERS,
    CharacterReplacer,
)
from sturdis.queues.data_filter import FilterEvaluationError
from sturdis.text.units import truncate

if TYPE_CHECKING:
    from cel_expr_python import cel

MAX_EXPRESSION_LENGTH = 1_000
"""Maximum length of an expression, in characters."""

CEL_ENV_CONFIG = """\
name: jobs
stdlib:
  include_macros: [has]
"""

STRING_VARIABLES = cel_values.STRING_VARIABLES
INTEGER_VARIABLES = cel_values.INTEGER_VARIABLES
JSON_VARIABLES = cel_values.JSON_VARIABLES
ATTEMPT_COUNT_FIELDS = cel_values.ATTEMPT_COUNT_FIELDS

MISSING_FIELD_ERRORS = ("Key not found", "Applying SELECT", "Index error")
"""CEL's errors for a missing field or index. They mean that the job does not match."""


class Condition(Struct, frozen=True):
    """A compiled `--where` predicate over a job and its state."""

    holds: Callable[[RawJob, str], bool]
    names: tuple[str, ...]
    """Variables referenced by the expression."""
    evaluate: Callable[[RawJob, str], bool] | None = None
    """Like `holds`, but raises `FilterEvaluationError` if evaluation fails.

    `holds` returns False in that case."""

    @property
    def fields(self) -> frozenset[bytes]:
        """The job hash fields needed to evaluate the expression."""
        field_names = {
            name.encode() for name in self.names if name not in {"id", "state", "attempts"}
        }
        return frozenset(
            field_names.union(ATTEMPT_COUNT_FIELDS if "attempts" in self.names else ())
        )

    def __call__(self, job: RawJob, state: str) -> bool:
        """Return whether the job matches."""
        return self.holds(job, state)


def compile_condition(expression: str) -> Condition:
    """Compile a CEL expression. A job that lacks a field used in the expression does not match.

    Raises:
        UsageError: `usage` if the expression is invalid or CEL is not installed. The
            returned condition can also raise this at evaluation time.
    """
    try:
        from cel_expr_python import cel
    except ImportError as error:
        python = "3.14" if sys.version_info >= (3, 15) else ""
        raise UsageError(
            "usage",
            "--where requires the CEL library, which is not installed",
            why=f"cel-expr-python requires Python {python} or older" if python else str(error),
            do="filter with --data, --contains, --reason, --name or --since instead. To get "
            "Sturdis with the CEL library, use this command:\n"
            f"  {installation.build_install_command('cel-expr-python', python)}",
        ) from error
    if len(expression) > MAX_EXPRESSION_LENGTH:
        raise _invalid_expression_error(
            expression, f"the expression is longer than {MAX_EXPRESSION_LENGTH} characters"
        )
    kinds = dict.fromkeys(STRING_VARIABLES, cel.Type.STRING) | dict.fromkeys(
        INTEGER_VARIABLES, cel.Type.INT
    )
    kinds |= dict.fromkeys(JSON_VARIABLES, cel.Type.DYN)
    environment = cel.NewEnv(config=cel.NewEnvConfigFromYaml(CEL_ENV_CONFIG), variables=kinds)
    names = tuple(name for name in kinds if re.search(rf"(?<!\w){name}\b", expression))
    evaluator = _Evaluator(environment, expression, names)

    def matches(job: RawJob, state: str) -> bool:
        with suppress(FilterEvaluationError):
            return evaluator.evaluate(job, state)
        return False

    return Condition(matches, names, evaluator.evaluate)


class _Evaluator:
    """Evaluates an expression, substituting placeholders for characters CEL cannot handle."""

    def __init__(self, environment: "cel.Env", expression: str, names: tuple[str, ...]) -> None:
        self._environment = environment
        self._expression = expression
        self._names = names
        self._literals = CharacterReplacer(UNIQUE_PLACEHOLDERS)
        substituted = self._literals.replace_in_expression(expression)
        self._program = self._compile(substituted)
        # Placeholders can affect comparisons and regular expressions. Such a result is trusted only
        # if a second set of placeholders gives the same one.
        self._cross_check_program = None
        if re.search(r"[<>]|matches|bytes", expression):
            self._cross_check_program = self._compile(
                CharacterReplacer(ORDER_PRESERVING_PLACEHOLDERS).replace_in_expression(expression)
            )
        self._has_code_point_escape = "matches" in expression and bool(
            _CODE_POINT_ESCAPE_PATTERN.search(substituted)
        )

    def _compile(self, expression: str) -> "cel.Expression":
        try:
            return self._environment.compile(expression)
        except RuntimeError as error:
            try:
                return self._environment.compile(translate_aliases(expression))
            except RuntimeError:
                raise _invalid_expression_error(self._expression, str(error)) from error

    def evaluate(self, job: RawJob, state: str) -> bool:
        values, read_error = self._read_variables(job, state)
        replacer = CharacterReplacer(UNIQUE_PLACEHOLDERS)
        substituted = {name: replacer.replace_in_value(value) for name, value in values.items()}
        result = self._run(self._program, substituted, read_error)
        if not (replacer.has_replaced or self._literals.has_replaced):
            return result
        is_ambiguous = replacer.has_met_stand_in or self._literals.has_met_stand_in
        if is_ambiguous or self._has_code_point_escape:
            raise FilterEvaluationError(_AMBIGUOUS_RESULT_MESSAGE)
        if self._cross_check_program is not None:
            cross_check_replacer = CharacterReplacer(ORDER_PRESERVING_PLACEHOLDERS)
            substituted = {
                name: cross_check_replacer.replace_in_value(value) for name, value in values.items()
            }
            if self._run(self._cross_check_program, substituted, read_error) != result:
                raise FilterEvaluationError(_AMBIGUOUS_RESULT_MESSAGE)
        return result

    def _read_variables(self, job: RawJob, state: str) -> tuple[dict[str, object], str]:
        """Return the variable values and a read error message, which is empty on success."""
        values = {}
        read_error = ""
        for name in self._names:
            try:
                values[name] = cel_values.get_variable_value(job, state, name)
            except FilterEvaluationError as error:
                read_error = str(error)
        return values, read_error

    def _run(
        self, program: "cel.Expression", values: Mapping[str, object], read_error: str
    ) -> bool:
        try:
            result = program.eval(data=values)
        except RuntimeError as error:
            raise _invalid_expression_error(self._expression, str(error)) from error
        kind = result.type().name()
        value = result.value()
        if kind == "BOOL":
            return bool(value)
        if kind != "ERROR":
            raise _invalid_expression_error(
                self._expression, f"the expression must return true or false, but returns {kind}"
            )
        why = str(value)
        if "regular expression" in why:
            raise _invalid_expression_error(self._expression, why)
        if not read_error and any(marker in why for marker in MISSING_FIELD_ERRORS):
            return False
        raise FilterEvaluationError(read_error or why.partition(": ")[2] or why)


_CODE_POINT_ESCAPE_PATTERN = re.compile(r"\\(?:x|0|[pP]\{?\^?C)")
"""Regex escapes that match by code point or class, and so would miss a placeholder character."""

_AMBIGUOUS_RESULT_MESSAGE = (
    "the result depends on a NUL character or an unpaired surrogate, which CEL does not support"
)

_STRING_LITERAL_PATTERN = r"""(?:"(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*')"""
_OPERATOR_ALIAS_PATTERN = re.compile(
    rf"(?P<value>[\w.]+)\s*~\s*(?P<part>{_STRING_LITERAL_PATTERN})|"
    rf"{_STRING_LITERAL_PATTERN}|(?<![\w.])(?P<word>and|or)(?!\w)"
)
_OPERATORS = {"and": "&&", "or": "||"}


def translate_aliases(expression: str) -> str:
    """Translate the aliases `and`, `or` and `a ~ "b"` (contains) into CEL.

    String literals are left unchanged.
    """

    def translate(match: re.Match[str]) -> str:
        if match["word"]:
            return _OPERATORS[match["word"]]
        return f"{match['value']}.contains({match['part']})" if match["value"] else match[0]

    return _OPERATOR_ALIAS_PATTERN.sub(translate, expression)


EXAMPLE_EXPRESSION = 'data.customer == "42" && failedReason.contains("timeout")'


def _invalid_expression_error(expression: str, why: str) -> UsageError:
    return UsageError(
        "usage",
        f"invalid --where expression: {truncate(expression)}",
        why=why.removeprefix("INVALID_ARGUMENT: ").removesuffix(" [INVALID_ARGUMENT]"),
        do="write the condition in CEL (Common Expression Language), "
        f"for example:\n  {EXAMPLE_EXPRESSION}",
    )
