"""The pod scripts decide, read positions and keep copies as the Python code does."""

from random import Random

import pytest

from sturdis.access.local import binaries, presync_backups, replication_position
from sturdis.access.local.data_folder import POSITION_FILENAME
from sturdis.model.aof import election, guard
from sturdis.model.aof.stamp import PositionStamp
from sturdis.model.render import objects, pod_scripts
from sturdis.model.render.pod_scripts import ScriptPaths
from sturdis.model.spec import Spec
from tests.support import election_table, shells
from tests.support.running import run_local_server
from tests.support.servers import wait_until

pytestmark = [pytest.mark.tier("embedded"), pytest.mark.parametrize("shell_name", shells.SHELLS)]


@pytest.fixture
def sh(shell_name, tmp_path):
    """Run commands after the functions of the start script; return the lines that they print."""
    shell = shells.shell(shell_name, str(binaries.find_embedded()), tmp_path / "image")
    shells.add_tools(shell, shells.SENTINEL_TOOLS)
    spec = objects.ensure_sentinel_password(Spec(topology="sentinel"))
    text = pod_scripts.render_start_script(spec, ScriptPaths(str(tmp_path / "data")))
    functions = text[: text.rindex("# A signal that comes meanwhile")]

    def run(*commands):
        script = tmp_path / "script.sh"
        script.write_text("\n".join((functions, *commands)))
        result = shell.run(script, environ={"ADDRESSES": "127.0.0.1"})
        assert result.returncode == 0
        assert result.stderr == ""
        return result.stdout.splitlines()

    return run


def random_line(rng):
    state = rng.choice(["whole"] * 4 + ["empty", "repaired", "damaged", "unseen"])
    if state in ("empty", "unseen"):
        return election_table.line(state, 0, 0)
    sequence = rng.randrange(3)
    term = sequence and rng.randint(1, 2)
    line = election_table.line(state, term, sequence, *(rng.randrange(2) for _ in range(3)))
    return election_table.set_lineage(rng.choice("aaaab"), line)


@pytest.mark.slow
def test_shell_script_and_python_elect_same_master(sh):
    rng = Random(1)  # noqa: S311  a seed
    cases = [(lines, master) for lines, master, _winner in election_table.ELECTIONS.values()]
    cases += [([random_line(rng) for _ in range(3)], rng.choice([None, 0, 2])) for _ in range(150)]
    tables = (("\n".join(lines), -1 if master is None else master) for lines, master in cases)
    printed = sh(*(f"echo $(echo '{table}' | elect {master})" for table, master in tables))
    expected = [
        election.elect(list(map(election.parse_member_state, lines)), n) for lines, n in cases
    ]
    assert [int(word) if word else None for word in printed] == expected


def test_script_and_python_find_the_same_master_among_sentinels(sh):
    """`ask` is a stand-in, which prints what redis-cli prints of the two replies."""

    def command(views):
        replies = "".join(
            f"{number}) printf '%s\\n' ip 1.1.1.1 config-epoch {view[0]} quorum 2 {view[1]} 1 ;; "
            for number, view in enumerate(views)
            if view
        )
        ask = f"ask() {{ cat > /dev/null; case $1 in {replies} esac; }}"
        return f"{ask}; ADDRESSES='0 1 2'; echo $(named_master)"

    table = election_table.NAMED_MASTERS.values()
    expected = [master for _views, master in table]
    assert [
        election.pick_reported_master(list(filter(None, views))) for views, _ in table
    ] == expected
    assert [line or None for line in sh(*(command(views) for views, _ in table))] == expected
    assert sh(command((None, (1, "10.0.0.1"), None))) == [""], "a start trusted one sentinel"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "is_same"),
    [
        ("printf more >> i.aof", True),
        ("truncate -s 99 i.aof", False),
        ("printf '%0200d' 7 > i.aof", False),
        ("printf 'old base' > b.rdb", False),
        ("rm b.rdb", False),
        ("echo 'file other.aof seq 1 type i' > $manifest_name", False),
    ],
)
def test_script_detects_files_changed_after_inspection(sh, tmp_path, change, is_same):
    parts = tmp_path / "data" / guard.AOF_DIRNAME
    parts.mkdir(parents=True)
    (parts / guard.MANIFEST_FILENAME).write_text(
        "file b.rdb seq 1 type b\nfile i.aof seq 1 type i\n"
    )
    (parts / "b.rdb").write_text("new base")
    (parts / "i.aof").write_text(f"{1:0100}")
    examine = 'cd "$parts"; sizes=$(stat -c "%s %n" "$parts"/*); examined=$(file_ends)'
    compare = 'if [ "$(file_ends)" = "$examined" ]; then echo True; else echo False; fi'
    assert sh(examine, change, compare) == [str(is_same)]


def test_script_and_python_agree_when_data_can_be_replaced(sh):
    def command(source, member):
        stamp = source.code.rpartition("position 1 ")[2] if source else ""
        line = election_table.line(member.state, *member.position, int(member.is_exact))
        was_master = "1" if member.was_master else ""
        return f"if covers '{stamp}' '{line}' '{was_master}'; then echo True; else echo False; fi"

    proofs = election_table.CONTAINMENT_CASES.values()
    printed = sh(*(command(source, member) for source, member, _is_covered in proofs))
    assert printed == [str(is_covered) for *_, is_covered in proofs]


@pytest.mark.slow
def test_script_and_python_read_the_same_position(sh, tmp_path):
    data = tmp_path / "data"
    stamp = PositionStamp(
        term=1798270295,
        sequence=41,
        history="aa.0123456789ab",
        parent="aa.ba9876543210",
        branch=7,
    )
    write = len("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$3\r\na\0b\r\n")

    def position():
        own = replication_position.read(data)
        (line,) = sh('holding_in "$parts"')
        for holding in (own, election.parse_member_state(line)):
            yield holding.state, *holding.position, holding.is_exact

    with run_local_server("--data", str(data), "--server", "embedded") as up:
        up.cli("config", "set", "appendfsync", "always")  # or a slow disk postpones the writes
        assert set(position()) == {("empty", 0, 0, 0, True)}
        up.cli("set", "k", "a\0b")
        assert set(position()) == {("whole", 0, 0, write, True)}
        up.cli("function", "load", stamp.code)
        up.cli("eval", "for i = 1, 2 do redis.call('SET', 'k', ARGV[1]) end", "0", "a\0b")
        assert set(position()) == {("whole", stamp.term, 41, 2 * write, True)}
        assert replication_position.read(data).stamp == stamp
        up.cli("bgrewriteaof")
        wait_until(lambda: up.info("persistence")["aof_rewrite_in_progress"] == "0", "the rewrite")
        up.cli("set", "k", "a\0b")
    assert set(position()) == {("whole", stamp.term, 41, write, False)}


@pytest.mark.slow
@pytest.mark.parametrize("by", ["python", "script"])
def test_removes_least_valuable_copy_over_the_limit(sh, tmp_path, by):
    parts = tmp_path / "data" / guard.AOF_DIRNAME
    messages = []
    for sequence in (30, 10, 20, 1):
        stamp = PositionStamp(
            50 - sequence, sequence, "aa"
        )  # each promoted backup has a later term
        parts.mkdir(parents=True)
        (parts / guard.MANIFEST_FILENAME).write_text("file a.aof seq 1 type i\n")
        (parts / "a.aof").write_text(stamp.code + "\r\n")
        if by == "script":
            messages += [line for line in sh('keep "$parts"') if "removed" in line]
        else:
            messages += presync_backups.create_backup(
                parts.parent, election.MemberDataState("damaged", stamp)
            )[1]
    left = {
        (copy / POSITION_FILENAME).read_text()
        for copy in presync_backups.list_backups(parts.parent)
    }
    assert left == {"20 30 0\n", "30 20 0\n", "49 1 0\n"}
    assert len(messages) == 1


@pytest.mark.slow
def test_copy_kept_by_a_pod_opens_without_a_named_server(sh, tmp_path):
    data = tmp_path / "data"
    with run_local_server("--data", str(data)) as up:
        up.cli("set", "job", "kept")
    sh('keep "$parts"')
    (copy,) = presync_backups.list_backups(data)
    with run_local_server("--data", str(copy.rename(tmp_path / "fetched"))) as up:
        assert up.cli("get", "job").strip() == "kept"


def test_hard_linked_files_survive_resync(sh, tmp_path):
    parts = tmp_path / "data" / guard.AOF_DIRNAME
    parts.mkdir(parents=True)
    (parts / "a.1.incr.aof").write_text("early")
    replaced = "if is_replaced; then echo yes; else echo no; fi"
    steps = ('printf " late" >> "$parts/a.1.incr.aof"', replaced, 'rm "$parts"/*', replaced)
    assert sh("hold", *steps, 'keep "$held_parts"')[:2] == ["no", "yes"]
    (copy,) = presync_backups.list_backups(parts.parent)
    assert (copy / guard.AOF_DIRNAME / "a.1.incr.aof").read_text() == "early late"
