"""Read what the user docs of a release show, and store it as `documented.toml`.

The record has sections, which map groups to names. The group `verify` of the section `options`
has the name `--write`, and the tests call that the entry `options verify --write`.
"""

import ast
import json
import re
import textwrap
import tomllib

from tests.promises import releases, tour

HEADER = """\
# What the user docs of this release show. Recorded by tests/promises/documented.py.
# Do not edit, except to add a [[break]]: docs/releasing.md#breaking-a-documented-interface.
"""

NOTES = {
    "options": "An option that ends in = takes a value.",
    "arguments": "Optional arguments are in brackets, and … marks one that can be repeated.",
    "errors": "Error codes by exit code.",
    "json": "Fields that tour.py produces, with their types.",
    "names": "`json-terms` are the values and fields of JSON that tour.py does not produce.",
    "python": "The names in sturdis.api, and attributes that the examples below do not use.",
}

EXIT_CODE_NAMES = ("OK", "CHECK_FAILED", "UNDETERMINED", "BUG", "INTERRUPTED")
"""The constants of `sturdis.errors`, in the order of the table in exit-codes.md."""

ADDRESS_OPTIONS = re.compile(r"--(target|password-file|tls-.*|master-name)=?")

LOCAL_COMMANDS = ("down", "drill")
"""Their TARGET selects a local server, so they have no `ADDRESS_OPTIONS`."""

_FINDING_PARTS = ("findings.md", r"(?s)^### Parts of a finding.*?(?=^## )")
_COVERAGE = ("checks.md", r"(?s)the details are in `coverage`.*?(?=^## )")
_CHANGED_JOBS = ("queues.md", r"^The output lists the skipped jobs.*\n.*")

JSON_PASSAGES = {
    "error": [("exit-codes.md", r'`\{"error": .*?`')],
    "doctor": [("findings.md", r"(?s)^## JSON.*?(?=^### )"), _FINDING_PARTS, _COVERAGE],
    "verify": [_FINDING_PARTS, _COVERAGE],
    "watch": [("watch-reference.md", r"(?s)^## Webhook payload.*?(?=^## )")],
    "queues show": [("queues.md", r"(?s)`--json` has them in.*?(?=^## )")],
    "queues retry": [_CHANGED_JOBS],
    "queues promote": [_CHANGED_JOBS],
    "queues remove": [_CHANGED_JOBS],
    "archive status": [
        ("backup-reference.md", r"In the JSON output, .*|^The JSON output lists these.*\n.*"),
        ("backup-reference.md", r"It counts in `\w+`"),
        ("restore.md", r"^\| `kind` in JSON.*(?:\n\|.*)+"),
    ],
    "archive test": [("archive-format.md", r"If only the queues were tested, `\w+`")],
    "archive prune": [("encryption.md", r"`archive prune --json` .*")],
    "restore": [("restore.md", r"^\| JSON fields.*(?:\n\|.*)+|The JSON output lists .*")],
    "up": [("local.md", r"^\| JSON output .*")],
    "apply": [("takeover.md", r"With `--json`, .*|under `\w+` in JSON")],
}
"""The pages and passages that describe the JSON of each command."""


def read(release):
    return tomllib.loads((releases.FOLDER / release / "documented.toml").read_text())


def list_entries(record, section):
    return [
        f"{section} {group} {name}"
        for group, names in record[section].items()
        for name in names.split()
    ]


def format_record(docs, build):
    """Return the record of the manual in `docs`. `build` is the release that it describes."""

    def find(page, pattern):
        found = re.findall(pattern, (docs / page).read_text(), re.MULTILINE)
        assert found, f"{page} has nothing that matches {pattern}"
        return found

    options, arguments = _read_commands((docs / "commands.md").read_text())
    fields, terms = _read_json(find, build)
    errors = find("exit-codes.md", r"^### (\d+): .*\n\n((?:.+\n)+)")
    examples = "\n".join(find("library.md", r"(?s)^```python\n(.*?)^```"))
    sections = {
        "options": options,
        "arguments": arguments,
        "errors": _group((code, re.findall(r"(?m)^- `(.*?)`", text)) for code, text in errors),
        "json": fields,
        "names": _read_names(find, build) | {"json-terms": terms},
        "python": _read_python(find, examples),
    }
    lines = [HEADER.rstrip()]
    for section, groups in sections.items():
        lines += ["", f"# {NOTES[section]}", f"[{section}]"]
        lines += [_format_group(group, names) for group, names in groups.items()]
    lines += ["", "[library]", f"examples = '''\n{examples}'''", ""]
    return "\n".join(lines)


def _group(pairs):
    groups = {}
    for group, names in pairs:
        groups.setdefault(group, []).extend(names)
    return groups


def _format_group(group, names):
    key = group if re.fullmatch(r"[\w-]+", group) else json.dumps(group)
    text = " ".join(dict.fromkeys(names))
    if len(key) + len(text) < 95:
        return f'{key} = "{text}"'
    lines = textwrap.wrap(text, 96, break_on_hyphens=False, break_long_words=False)
    return f'{key} = """' + "".join(f"\n  {line}" for line in lines) + '"""'


def _read_options(text):
    """Yield the options that start the items of a list, with `=` if they take a value."""
    for item in re.findall(r"(?m)^- ((?:`-[^`]+`(?:,\s+)?)+)", text):
        for option in re.findall(r"`(.*?)`", item):
            names, value = re.fullmatch(r"(-[\w-]+(?:(?:,| /) -[\w-]+)*)(.*)", option).groups()
            yield from (name + "=" * bool(value) for name in re.split(", | / ", names))


def _read_commands(page):
    """Return the options and the arguments of each command, including the shared options."""
    introduction, *sections = re.split(r"(?m)^    sturdis ", page)
    shared = [*_read_options(introduction)]
    options = {}
    arguments = {}
    for section in sections:
        usage, _newline, text = section.partition("\n")
        command = re.match(r"[a-z ]+", usage)[0].strip()
        names = [*re.findall(r"\[(--?[a-z-]+)\]", usage), "--json", "--debug"]
        if "TARGET" in usage and not command.startswith(LOCAL_COMMANDS):
            names += filter(ADDRESS_OPTIONS.fullmatch, shared)
        for option, implied in (("-y", "--yes"), ("--context", "-n --namespace")):
            names += implied.split() if option in names else ()
        names = [f"{name}=" if f"{name}=" in shared else name for name in names]
        options[command] = [*_read_options(text), *names]
        if "--spec=" in options[command]:
            options[command].append("--env=")
        arguments[command] = re.findall(r"\[?[A-Z][A-Z|…]*\]?…?", usage.replace("[-- ", "["))
        for name, other in re.findall(r"`(--[\w-]+)`(?=[^:.]*: as for\s+`(.*?)`)", text):
            if f"{name}=" in options[other]:
                options[command][options[command].index(name)] += "="
    for alias in re.findall(r"`(backup|queues ls|queues rm)`", introduction):
        options[alias] = ["--help"]
    return options, {command: names for command, names in arguments.items() if names}


def _read_json(find, build):
    """Return the documented fields that the tour produces, and all other documented terms."""
    produced = sorted(set(tour.entries(build)))
    fields = {}
    other_terms = set()
    for command, passages in JSON_PASSAGES.items():
        text = " ".join(part for passage in passages for part in find(*passage))
        terms = set(re.findall(r'[`"]([a-z][a-z_]*)[`"]', text))
        keys = set()
        for entry in produced:
            label, path, kind = entry.rsplit(" ", 2)
            key = path.rpartition(".")[2]
            if label == command and key.removesuffix("_searched") in terms:
                fields.setdefault(command, []).append(f"{path}:{kind}")
                keys.add(key)
        other_terms |= terms - keys
    commands = find("commands.md", r"^##+ (?:\w+ )?([a-z]+)$")
    return fields, sorted(other_terms - {*commands})


def _read_names(find, build):
    def read_column(page, pattern):
        cells = " ".join(find(page, r"^\| (`[^|]+)\|"))
        return re.findall(rf"`({pattern})`", cells)

    metrics = []
    for page in ("metrics.md", "watch-reference.md"):
        for name, labels in find(page, r"`((?:redis|bullmq|sturdis)_\w+[a-z])(?:\{([\w,]+)\})?`"):
            metrics += [name, *(f"{name}{{{label}}}" for label in re.findall(r"\w+", labels))]
    finding_pages = ("findings.md", "logs.md", "queue-repair.md", "watch-reference.md")
    checks = read_column("checks.md", r"[a-z._]+")
    checks = checks[: checks.index("complete")]  # the next table describes `coverage`
    findings = [name for page in finding_pages for name in read_column(page, r"[a-z]+\.[a-z_.\d]+")]
    findings += [
        name for name in read_column("findings.md", "[a-z]+") if name in {*checks, "archive"}
    ]
    drills = {drill["name"] for drill in build.json("drill", "list")["drills"]}
    drill_pages = ("drills.md", "drill-record.md", "failures.md")
    words = [word for page in drill_pages for word in find(page, r"(?:`|\| |run )([a-z\d-]+)")]
    exit_codes = find("exit-codes.md", r"^\| (\d+) \|")
    return {
        "variables": read_column("environment.md", r"[A-Z][A-Z\d_]+"),
        "config-keys": find("spec.md", r"^\| `([a-zA-Z.]+)` \|.*\|.*\|$"),
        "exit-codes": map("=".join, zip(EXIT_CODE_NAMES, exit_codes, strict=True)),
        "checks": checks,
        "findings": sorted(findings),
        "alerts": find("operations.md", r"^### (Redis\w+)"),
        "drills": sorted(drills.intersection(words)),
        "metrics": metrics,
    }


def _read_python(find, examples):
    names = find("library.md", r"`sturdis\.api\.(\w+)`")
    for node in ast.walk(ast.parse(examples)):
        if isinstance(node, ast.ImportFrom) and node.module == "sturdis.api":
            names += [alias.name for alias in node.names]
    (error,) = find("library.md", r"is a `SturdisError`, (.*)")
    (finding,) = find("findings.md", r"In Python, (.*)")
    return {
        "api": sorted(names),
        "error": re.findall(r"`(\w+)`", error),
        "finding": re.findall(r"`(\w+)`", finding),
    }
