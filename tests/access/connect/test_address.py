import re

import pytest
from hypothesis import example, given, seed, settings
from hypothesis import strategies as st

from sturdis.errors import UsageError
from sturdis.model import address as addresses
from sturdis.model.address import Address, Tls
from sturdis.text.redaction import redact_passwords

pytestmark = pytest.mark.pure


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("redis://localhost", Address("localhost")),
        ("redis://10.0.0.1:7000/3", Address("10.0.0.1", 7000, 3)),
        ("redis://[::1]:6380", Address("::1", 6380)),
        ("redis://app:p%40ss@h", Address("h", username="app", password="p@ss")),
        ("redis://:secret@h/", Address("h", password="secret")),
        ("rediss://h/2", Address("h", db=2, tls=Tls())),
        (
            "rediss://app:p%2Fss@[::1]:7",
            Address("::1", 7, username="app", password="p/ss", tls=Tls()),
        ),
        ("unix:///run/redis.sock", Address("", path="/run/redis.sock")),
        (
            "unix://app:pw@/r.sock?db=2",
            Address("", db=2, username="app", password="pw", path="/r.sock"),
        ),
        ("redis://:%FF@h", Address("h", password="\udcff")),
        ("unix://:pw@/a%20b%3F", Address("", password="pw", path="/a b?")),
        ("h:7000", Address("h", 7000)),
        ("//h:7000/2", Address("h", 7000, 2)),
        ("redis", Address("redis")),
        ("redis:7000", Address("redis", 7000)),
        ("my_redis.example", Address("my_redis.example")),
        ("7000", Address("localhost", 7000)),
        ("redis://:7000", Address("localhost", 7000)),
        ("::1", Address("::1")),
        ("[fe80::1%25eth0]:7", Address("fe80::1%eth0", 7)),
        (":pw@h:7000", Address("h", 7000, password="pw")),
        ("tcp://10.0.0.1:7000", Address("10.0.0.1", 7000)),
        ("REDIS://H", Address("h")),
        ("valkey://h", Address("h")),
        ("Valkeys://h", Address("h", tls=Tls())),
        ("redis://h?tls=true", Address("h", tls=Tls())),
        ("redis://h?family=0&connectTimeout=5&db=3", Address("h", db=3)),
        ("redis://h/3?db=3", Address("h", db=3)),
        ("redis://h?username=app&password=p@ss", Address("h", username="app", password="p@ss")),
        ("redis://?path=/r.sock", Address("", path="/r.sock")),
        ('\ufeff "redis://h:7" # staging\r\n', Address("h", 7)),
        ("'redis://h:7 '", Address("h", 7)),
        ("redis://:a/b@c#e:f%@h/1", Address("h", db=1, password="a/b@c#e:f%")),
        ("redis://:pw@h:7/0?client_name=api@localhost", Address("h", 7, password="pw")),
        ("/run/redis@1.sock?db=2", Address("", db=2, path="/run/redis@1.sock")),
        ("unix:/r.sock", Address("", path="/r.sock")),
        ("redis+unix:///r.sock?password=pw", Address("", password="pw", path="/r.sock")),
    ],
)
def test_parses_addresses(text, address):
    assert addresses.parse(text) == address


@pytest.mark.parametrize(
    "text",
    [
        "", "http://h", "redis://", "redis://h:0", "redis://h:99999",
        "redis://h:x", "redis://h/x", "redis://h/-1",
        "redis://h#1", "redis://foo..bar", "redis://[::1", "redis://h/1_0", "redis://h/+1",
        "unix://", "unix:///", "unix://r.sock", "unix://h/r.sock", "unix:///r.sock?db=x",
        "unix:///r.sock?database=1", "unix:///r.sock?db", "unix:///r.sock#1", "unix:///r%00",
        "redis://%FF@h", "redis://\udcff@h", "rediss://", "rediss://h:0", "redis+tls://h",
    ],
)  # fmt: skip
def test_rejects_invalid_addresses(text):
    with pytest.raises(UsageError) as exc_info:
        addresses.parse(text)
    assert exc_info.value.code == "usage.address"


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("redis://h/1?db=2", "different databases"),
        ("redis://:a@h?password=b", "one password"),
        ("redis://h?tls=false", "any value"),
        ("::1:6379", "brackets"),
        ("redis://${REDIS_HOST}:6379", "not expanded"),
        ("a:26379,b:26379", "a single server"),
        ('"redis://h', "quote"),
        ("REDIS_URL=redis://h", "only the value"),
        ("redis:/h", "scheme"),
        ("redis://redis://h", "two schemes"),
        ("redis://h:6379@secret", "before the @"),
        ("sturdis.yaml", "file"),
        ("redis://:a@b/c@h", "%2F"),
        ("redis://app:12?34@h", "%3F"),
        ("redis://app:a?b=c@h", "%3F"),
        ("redis://app@h?password=pw", "ignores ?password="),
        ("redis://:pw@h?username=app", "ignores ?username="),
    ],
)
def test_invalid_address_error_shows_cause_and_source(text, cause):
    with pytest.raises(UsageError) as exc_info:
        addresses.parse(text, origin="REDIS_URL")
    assert exc_info.value.what.startswith("REDIS_URL ")
    assert cause in exc_info.value.why


def test_masks_userinfo_without_colon_unless_it_is_a_username():
    address = addresses.parse("redis://word@h")
    assert address.username == "word"
    assert address.lone_user is True
    assert "word@" not in str(address)
    assert "'word'" not in repr(address)
    assert str(address.with_userinfo_as_username()) == "redis://word@h:6379"
    assert address.with_userinfo_as_password() == Address("h", password="word")
    for text in ("redis://app:pw@h", "unix://app@/r?password=pw", "redis://h?username=app"):
        assert not addresses.parse(text).lone_user


def test_only_a_redis_scheme_marks_a_word_as_an_address():
    assert all(map(addresses.has_scheme, ["redis://h", ' "VALKEYS://h"', "unix:/r", "'redis://"]))
    assert not any(map(addresses.has_scheme, ["redis", "redis:6379", "h:1", "http://h", "/r", ""]))


@pytest.mark.parametrize(
    ("host", "port", "url"),
    [
        ("h", None, "redis://h:6379"),
        ('"h"\r', " 7000", "redis://h:7000"),
        (None, "7000", "redis://localhost:7000"),
        ("", "tcp://10.0.0.1:7000", "redis://10.0.0.1:7000"),
        ("h", "tcp://10.0.0.1:7000", "redis://h:7000"),
        ("h:7001", "7000", "redis://h:7001"),
        ("::1", "7000", "redis://[::1]:7000"),
        ("rediss://:pw@h/2", "7000", "rediss://:pw@h:7000/2"),
        ("/r.sock", "7000", "/r.sock"),
    ],
)
def test_host_and_port_variables_make_an_address(host, port, url):
    assert addresses.from_host_and_port(host, port) == url


@pytest.mark.parametrize(("host", "port", "name"), [("h", "x", "PORT"), ("a b", "1", "HOST")])
def test_error_shows_invalid_host_or_port(host, port, name):
    with pytest.raises(UsageError) as exc_info:
        addresses.from_host_and_port(host, port)
    assert exc_info.value.what.startswith(f"REDIS_{name} ")


def test_formatted_address_hides_its_password():
    for text in ("redis://app:s3cr3t@h", "rediss://:s3cr3t@h", "unix://app:s3cr3t@/r.sock"):
        address = addresses.parse(text)
        assert address.password == "s3cr3t"
        assert "s3cr3t" not in str(address) + repr(address)
        with pytest.raises(UsageError) as exc_info:
            addresses.parse(f"{text}#x")
        error = exc_info.value
        assert "s3cr3t" not in error.what + error.why + error.do


@pytest.mark.parametrize("url", ["redis://h:7/0", "unix:///r.sock?db=0"])
def test_prints_database_0_but_stores_state_under_the_name_without_it(url):
    address = addresses.parse(url)
    assert str(address) == url
    assert address.stored_name == str(address.without_db()) != url
    assert address.with_db(2).stored_name == url.replace("0", "2")


def test_removing_credentials_keeps_host_and_port():
    address = addresses.parse("rediss://app:s3cr3t@h:7/3")
    assert address.without_login() == Address("h", 7, tls=Tls())


TEXT = st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\0"), min_size=1)


@pytest.mark.slow
@seed(1)
@given(
    st.builds(
        Address,
        host=st.sampled_from(["h", "10.0.0.1", "::1", "redis.redis.svc.cluster.local"]),
        port=st.integers(1, 65535),
        db=st.integers(0, 99),
        username=st.none() | TEXT,
        tls=st.none() | st.just(Tls()),
    )
    | st.builds(
        Address,
        host=st.just(""),
        db=st.integers(0, 99),
        username=st.none() | TEXT,
        path=TEXT.map("/{}".format),
    )
)
def test_address_round_trips(address):
    assert addresses.parse(str(address)) == address


SPECIAL = st.text("@:/?#&=+!$*,;'\"()[]\\ a1", max_size=3)
PASSWORDS = st.builds("{}Zq{}Xj{}".format, SPECIAL, SPECIAL, SPECIAL)


@seed(1)
@given(PASSWORDS)
def test_accepts_unescaped_special_characters_that_cannot_end_the_login(password):
    password = password.replace("?", "")
    expected = Address(host="h", port=7, db=2, username="app", password=password)
    before_host = re.split("[/#]", password)[0]
    if before_host != password and ("@" in before_host or before_host.strip("1") == ""):
        password = password.replace("/", "%2F").replace("#", "%23")  # ioredis would find a host
    assert addresses.parse(f"redis://app:{password}@h:7/2?family=0") == expected


@pytest.mark.slow
@seed(1)
@settings(max_examples=600)
@given(
    st.sampled_from(
        ["redis://", "REDISS://", "valkey://", "redis:/", "redis//", "redis:", "redis;//", "",
         "reds://", "http://", "redis:///", "redis://redis://", "unix://", "URL=redis://"]
    ),
    st.sampled_from(["app:{}@h:6379", ":{}@h", "default:{}@10.0.0.1/x", "h:6379?password={}"]),
    PASSWORDS,
    st.sampled_from(["Got unexpected extra argument ({})", "No such command {!r}."]),
)  # fmt: skip
@example("unix://", "app:{}@h:6379", "@/ZqXj", "{}")
@example("unix://", "h:6379?password={}", "Zq@/Xj", "{}")
@example("URL=redis://", "app:{}@h:6379", " ZqXj:", "Got unexpected extra argument ({})")
@example("", ":{}@h", "//Zq1 Xj", "Got unexpected extra argument ({})")
@example("redis:", ":{}@h", "/Zq:Xj", "No such command {!r}.")
def test_no_message_shows_the_password_of_a_mistyped_address(scheme, form, password, message):
    typed = scheme + form.format(password)
    try:
        address = addresses.parse(typed)
        output = f"{address} {address!r}"
    except UsageError as error:
        output = error.what + error.why + error.do
    output += redact_passwords(message.format(typed), typed=[typed])  # as cli/main.py
    if "/" in scheme:  # otherwise a slash in the password can pass for the end of a scheme
        output += redact_passwords(message.format(typed))
    assert "zq" not in output.lower()
    assert "xj" not in output.lower()


@pytest.mark.parametrize(
    "typed",
    [
        "redis://s3cr3t@h", "redis://s3cr3t:@h", "s3cr3t@h:6379", "redis://app:s3cr3t",
        "redis://:s3cr3th:6379", "redis://h:6379:s3cr3t", "redis://h:6379@s3cr3t",
        "redis://app;s3cr3t@h", "h:6380,password=s3cr3t,ssl=True", "redis://:a s3cr3t@h",
        "/work/redis:/:s3cr3t@h", "--target=app:s3cr3t@h", "redis:///s3cr3t@h",
        "app:s3cr3t@/r.sock",
    ],
)  # fmt: skip
def test_password_in_the_wrong_place_is_masked(typed):
    assert "s3cr3t" not in redact_passwords(f"cannot use {typed} here")


@pytest.mark.parametrize(
    "text",
    [
        addresses.URL_FORMATS_HELP,
        "use redis://HOST:PORT, or redis://USER@HOST:PORT/DB with REDISCLI_AUTH set",
        "cannot reach redis://[::1]:6379/2: refused; see http://h:9121/metrics",
        "sturdis verify redis://h:6379 --context admin@cluster",
        "unix:///run/redis@1.sock?db=2 runs valkey/valkey:9@sha256:ab, valkey:9@sha256:ab",
        'User "oidc:ann@example.com" may not; ACL SETUSER app +@all; npm i bullmq@5',
    ],
)
def test_masking_does_not_change_text_without_password(text):
    assert redact_passwords(text) == text


def test_suggested_command_keeps_its_user():
    command = "sturdis migrate redis://app@h:6379 redis://app:pw@i:6379"
    assert redact_passwords(command, keep_users=True) == command.replace("pw", "…")


@seed(1)
@given(st.text(max_size=8), PASSWORDS, st.sampled_from(["@h", "@h:6379/0", "@/r.sock"]))
def test_masks_password_in_argument_with_any_prefix(before, password, place):
    word = before + password + place
    output = redact_passwords(f"argument ({word}), command {word!r}", typed=[word])
    assert "Zq" not in output
    assert "Xj" not in output
