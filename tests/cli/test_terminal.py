"""Colors, wrapping, progress and prompts on a real terminal."""

import random
import re
import sys

import pytest

from sturdis.cli.shared import screen, tables, terminal
from tests.support.running import STURDIS
from tests.support.servers import start_server
from tests.support.terminals import COLOR, measure_lines, run_in_terminal, strip_erased_lines

PRELUDE = """
import itertools, sys, threading
from sturdis.access.local import clock
from sturdis.cli.shared import progress, screen
from sturdis.cli.shared.output import CancelledError, Output, confirm
output = Output()
typed = threading.Event()
def listen():
    threading.Thread(target=lambda: (sys.stdin.readline(), typed.set()), daemon=True).start()
"""

HOSTILE = (
    "\x1b[31m",
    "\x1b[0m",
    "\x1b]0;x\x07",
    "[red]",
    "[/]",
    ":smile:",
    "\u202e",
    "\r",
    "日本語",
)


def run(script, **options):
    status, written = run_in_terminal([sys.executable, "-c", PRELUDE + script], **options)
    assert status == 0, written
    return written


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_doctor_shows_progress_and_wraps_its_report(tmp_path):
    with start_server(tmp_path) as server:
        url = f"redis://127.0.0.1:{server.port}"
        status, written = run_in_terminal([*STURDIS, "doctor", "-v", url], columns=60)
    assert status in {0, 1, 3}
    assert "persistence.appendonly" in strip_erased_lines(written)
    assert "\r" not in strip_erased_lines(written)
    assert all(
        width <= 60 for line, width in measure_lines(written).items() if "sturdis" not in line
    )


@pytest.mark.slow
@pytest.mark.parametrize("columns", [50, 80])
def test_bar_shows_the_rate_and_the_time_left_within_one_line(columns):
    script = """
listen()
with progress.track_task(output, "Exporting") as show:
    for done in itertools.takewhile(lambda _: not typed.wait(0.01), itertools.count()):
        show("Exporting [red]" + "x" * 90, done, 100_000, "jobs")
output.text("Done")
"""
    written = run(script, columns=columns, answers=[(r"\d+%, [\d,.]+ jobs/s, \S+ left", "\n")])
    frames = re.findall(r"\r([^\r\n]*)\x1b\[K", COLOR.sub("", written))
    assert any("Exporting [red]" in frame for frame in frames)
    assert max(map(len, frames)) < columns
    assert written.endswith("\r\x1b[KDone\n")


@pytest.mark.slow
def test_progress_fits_a_narrow_terminal_when_stdout_is_redirected():
    script = """
import os
del os.environ["COLUMNS"]
os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
listen()
with progress.spinner("Working " + "x" * 90):
    typed.wait()
"""
    written = run(script, columns=50, answers=[("Working", "\n")])
    frames = re.findall(r"\r([^\r\n]*)\x1b\[K", COLOR.sub("", written))
    assert max(map(len, frames)) < 50


@pytest.mark.slow
def test_other_output_never_collides_with_progress():
    script = """
import termios
settings = termios.tcgetattr(0); settings[3] &= ~termios.ECHO
termios.tcsetattr(0, termios.TCSANOW, settings)
listen()
with progress.spinner("Working"):
    for number in itertools.takewhile(lambda _: not typed.wait(0.01), itertools.count()):
        output.text(f"line {number}", err=bool(number % 2))
"""
    lines = strip_erased_lines(run(script, answers=[("(?s)(Working.*){5}", "\n")])).splitlines()
    assert lines == [f"line {number}" for number in range(len(lines))]


@pytest.mark.slow
def test_answering_no_prints_cancelled():
    script = """
with progress.spinner("Working"):
    try:
        confirm("Continue?", yes=False, refused="nothing was changed", do="add --yes")
    except CancelledError as error:
        assert (error.code, error.exit_status) == ("usage.not_agreed", 2)
        output.error(error)
"""
    written = run(script, answers=[(r"\[y/N\]: ", "n\n")])
    assert strip_erased_lines(written) == "Continue? [y/N]: n\nCancelled. Nothing was changed.\n"


@pytest.mark.slow
@pytest.mark.parametrize("variables", [{}, {"NO_COLOR": "1"}], ids=["color", "plain"])
def test_users_text_is_never_markup_or_an_escape_code(variables):
    script = f"""
for text in {HOSTILE!r}:
    output.text(screen.join_sections(
        screen.format_headline(text), screen.format_command(text),
        screen.format_fields([("Name", text)]),
        screen.format_table(["a", "b"], [[text, text * 40]]),
        screen.format_problem("error", "x", text, why=text),
    ))
"""
    written = run(script, **variables)
    assert bool(COLOR.search(written)) is not bool(variables)
    assert "\x1b[31m" not in written
    plain = COLOR.sub("", written)
    assert not re.search("[\x1b\x07\r\u202e]", plain)
    assert all(f"Name  {text}\n" in plain for text in (r"\x1b[31m", "[red]", "[/]", ":smile:"))
    assert max(measure_lines(written).values()) <= 80


@pytest.mark.slow
def test_help_has_colored_headings_only_on_a_terminal():
    _status, colored = run_in_terminal([*STURDIS, "queues", "retry", "--help"])
    _status, plain = run_in_terminal([*STURDIS, "queues", "retry", "--help"], NO_COLOR="1")
    assert "\x1b[1;32mExamples:\x1b[0m" in colored
    assert COLOR.sub("", colored) == plain


@pytest.mark.pure
@pytest.mark.parametrize("seed", range(30))
def test_table_fits_the_width_and_loses_no_character(seed):
    rng = random.Random(seed)  # noqa: S311
    is_right = [False, True, False]

    def text(most):
        return "".join(rng.choices("ab 日[/]", k=rng.randrange(1, most)))

    rows = [[text(60), str(rng.randrange(10**6)), text(200)] for _ in range(4)]
    width = rng.randrange(40, 120)
    lines = "\n".join(tables.render(rows, is_right, width, screen.COLUMN_GAP))
    assert max(measure_lines(lines).values()) <= width
    assert sorted("".join(lines.split())) == sorted("".join("".join(map("".join, rows)).split()))


@pytest.mark.pure
def test_newline_in_table_cell_is_escaped():
    table = terminal.strip_styles(
        screen.format_table(["queue", "jobs"], [["a\nb", "7"]], right=["jobs"])
    )
    assert table == "QUEUE  JOBS\na\\nb      7"


@pytest.mark.pure
@pytest.mark.parametrize(
    ("fix", "expected"),
    [
        ("start the worker", "Fix: start the worker."),
        ("use redis://HOST", "Fix: use redis://HOST"),
        ("run:\n  sturdis up\nThen wait", "Fix: run:\n  sturdis up\nThen wait."),
        ("if so, sturdis down; else wait", "Fix: if so:\n  sturdis down\nelse wait."),
        ("sturdis up    starts it", "Fix:\n  sturdis up\nstarts it."),
        ("check 'then sturdis down' again", "Fix: check 'then sturdis down' again."),
    ],
)
def test_suggested_command_is_printed_on_its_own_line(fix, expected):
    assert terminal.strip_styles(screen.format_advice(fix, "Fix:")) == expected
