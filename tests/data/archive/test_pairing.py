"""The rules that pair the databases of a store with those of a server."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.data.archive.pairing import ServerIdentity, pair_databases

pytestmark = pytest.mark.pure

NUMBERS = st.integers(0, 3)
NAMES = st.frozensets(st.sampled_from(["cache:6379", "main of sentinel:26379", "3f9a"]))
SERVERS = st.builds(ServerIdentity, NAMES, st.none() | NUMBERS)
any_pair = given(SERVERS, st.sets(NUMBERS), SERVERS)


@any_pair
def test_compares_backup_with_its_source_database(stored, databases, server):
    pairing = pair_databases(stored, databases, server)
    assert pairing.is_source == bool(stored.names & server.names)
    if pairing.is_source or server.db is None:
        assert all(pairing.get_comparison_db(db) == db for db in databases)


@any_pair
def test_databases_are_never_merged(stored, databases, server):
    pairing = pair_databases(stored, databases, server)
    restored = {*filter(pairing.should_restore, databases)}
    assert len({*map(pairing.get_comparison_db, databases)}) == len(databases)
    assert pairing.into_db == server.db
    if server.db is None:
        assert restored == databases
        assert pairing.is_ambiguous is False
    elif server.db in databases or (pairing.is_source and stored.db in (None, server.db)):
        assert restored == databases & {server.db}
        assert pairing.is_ambiguous is False
    elif len(databases) > 1:
        assert restored == set()
        assert pairing.is_ambiguous is True


@given(NUMBERS, NUMBERS)
def test_single_database_can_be_restored_to_another_server(old, new):
    pairing = pair_databases(
        ServerIdentity(frozenset({"old"})), {old}, ServerIdentity(frozenset({"new"}), new)
    )
    assert pairing.should_restore(old) is True
    assert pairing.get_comparison_db(old) == new
