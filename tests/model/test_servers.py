import pytest

from sturdis.errors import DataError, ServerError
from sturdis.model import servers
from sturdis.model.servers import (
    CandidateOrigin,
    RdbFormat,
    ServerBinary,
    ServerCandidate,
    ServerRecord,
    ServerVersion,
    Version,
)

pytestmark = pytest.mark.pure


def redis(*version: int) -> ServerBinary:
    return ServerBinary("redis", as_version(version), "/usr/bin/redis-server")


def valkey(*version: int) -> ServerBinary:
    return ServerBinary("valkey", as_version(version), "/usr/bin/valkey-server")


def as_version(parts: tuple[int, ...]) -> Version:
    major, minor, patch = (*parts, 0)[:3]
    return major, minor, patch


@pytest.mark.parametrize(
    ("line", "server"),
    [
        ("Redis server v=7.0.15 sha=00000000:0 malloc=jemalloc-5.3.0 bits=64", redis(7, 0, 15)),
        ("Valkey server v=9.1.2 sha=00000000:1 malloc=libc", valkey(9, 1, 2)),
        ("mysqld  Ver 8.0.36 for Linux", None),
        ("", None),
    ],
)
def test_parses_product_and_version(line, server):
    actual = servers.parse_version_line(line, server.path if server else "/bin/x")
    assert actual == server


def test_requested_server_runs_even_if_untested():
    offer = ServerCandidate(CandidateOrigin.ASKED, redis(8, 4, 4))
    assert servers.choose_server([offer]) is offer
    assert not offer.server.is_tested


@pytest.mark.parametrize("on_path", [redis(8, 4, 4), redis(6, 2, 6)])
def test_untested_or_old_server_on_path_falls_back_to_embedded(on_path):
    embedded = ServerCandidate(CandidateOrigin.EMBEDDED, valkey(9, 1, 2))
    assert (
        servers.choose_server([ServerCandidate(CandidateOrigin.ON_PATH, on_path), embedded])
        is embedded
    )


def test_first_tested_server_on_path_wins():
    def offers():
        yield ServerCandidate(CandidateOrigin.ON_PATH, redis(7, 0, 15))
        raise AssertionError("looked further than needed")

    assert servers.choose_server(offers()).server == redis(7, 0, 15)


@pytest.mark.parametrize("origin", [CandidateOrigin.ASKED, CandidateOrigin.RECORDED])
def test_rejects_server_older_than_redis_7(origin):
    with pytest.raises(ServerError) as exc_info:
        servers.choose_server([ServerCandidate(origin, redis(6, 2, 14))])
    assert exc_info.value.code == "server.too_old"


def test_lists_skipped_servers_when_none_is_usable():
    with pytest.raises(ServerError) as exc_info:
        servers.choose_server(
            [
                ServerCandidate(CandidateOrigin.ON_PATH, redis(6, 0)),
                ServerCandidate(CandidateOrigin.ON_PATH, valkey(8, 0)),
            ]
        )
    assert exc_info.value.code == "server.missing"
    assert "redis 6.0.0 at /usr/bin/redis-server is too old" in exc_info.value.why
    assert "valkey 8.0.0 at /usr/bin/valkey-server is untested" in exc_info.value.why


@pytest.mark.parametrize(
    ("reader", "writer", "readable"),
    [
        (redis(7, 0), redis(7, 0), True),
        (redis(7, 0, 1), redis(7, 0, 15), True),
        (redis(8, 0), redis(7, 0), True),
        (redis(7, 0), redis(8, 0), False),
        (valkey(9, 1), redis(7, 0), True),
        (valkey(8, 1), redis(7, 2), True),
        (valkey(9, 1), redis(8, 0), False),
        (redis(7, 0), valkey(9, 1), False),
        (redis(8, 0), valkey(8, 1), False),
        (valkey(8, 1), valkey(9, 1), False),
        (valkey(9, 1), valkey(8, 1), True),
    ],
)
def test_data_requires_same_or_newer_compatible_server(reader, writer, readable):
    assert servers.can_read(reader, writer) is readable


def test_unreadable_data_is_rejected_with_a_remedy():
    record = ServerRecord(valkey(9, 1), embedded=True)
    with pytest.raises(DataError) as exc_info:
        servers.require_readable_data(redis(7, 0), record)
    assert exc_info.value.code == "data.newer_server"
    assert "valkey 9.1.0 or a newer version of valkey" in exc_info.value.do
    servers.require_readable_data(valkey(9, 1), record)
    servers.require_readable_data(redis(7, 0), None)


@pytest.mark.parametrize(
    ("product", "version", "magic", "newest"),
    [
        ("redis", (7, 0, 15), "REDIS", 10),
        ("redis", (7, 2, 5), "REDIS", 11),
        ("redis", (8, 0, 2), "REDIS", 12),
        ("redis", (8, 2, 10), "REDIS", 12),
        ("redis", (8, 8, 0), "REDIS", 14),
        ("valkey", (7, 2, 8), "REDIS", 11),
        ("valkey", (8, 1, 8), "REDIS", 11),
        ("valkey", (9, 1, 2), "REDIS", 11),
        ("valkey", (9, 1, 2), "VALKEY", 80),
        ("valkey", (9, 9, 0), "REDIS", 11),
    ],
)
def test_server_loads_rdb_versions_up_to_its_own(product, version, magic, newest):
    server = ServerBinary(product, version, "/server")
    assert servers.can_read_rdb(server, RdbFormat(magic, newest))
    assert not servers.can_read_rdb(server, RdbFormat(magic, newest + 1))


def test_unknown_version_is_allowed_to_load():
    assert servers.can_read_rdb(ServerBinary("redis", (9, 0, 0), "/server"), RdbFormat("REDIS", 16))
    assert servers.can_read_rdb(
        ServerBinary("valkey", (10, 0, 0), "/server"), RdbFormat("VALKEY", 81)
    )


@pytest.mark.parametrize(("product", "version"), [("redis", (9, 0, 0)), ("valkey", (8, 1, 8))])
def test_valkey_9_base_requires_valkey_9(product, version):
    assert not servers.can_read_rdb(
        ServerBinary(product, version, "/server"), RdbFormat("VALKEY", 80)
    )


RELEASES = (
    ServerVersion("redis", (7, 0, 15)),
    ServerVersion("redis", (8, 0, 2)),
    ServerVersion("valkey", (8, 1, 8)),
    ServerVersion("valkey", (9, 1, 2)),
)


@pytest.mark.parametrize(
    ("leader", "followers"),
    [
        (RELEASES[0], RELEASES),
        (RELEASES[1], (RELEASES[1],)),
        (RELEASES[2], RELEASES[1:]),
        (RELEASES[3], RELEASES[1:]),
    ],
)
def test_replication_compatibility_matches_measurements(leader, followers):
    actual = tuple(release for release in RELEASES if servers.can_replicate(release, leader))
    assert actual == followers
    relaxed = {
        release for release in RELEASES if servers.can_replicate(release, leader, relaxed=True)
    }
    assert relaxed == {*followers, RELEASES[3]}
