"""Tests for grouping job errors by signature."""

import random
import string
import uuid

import pytest

from sturdis.model.bullmq.signature import (
    MAX_SIGNATURE_LENGTH,
    compute_signature,
    extract_headline,
    signature_id,
)

pytestmark = pytest.mark.pure

PRISMA = "\nInvalid `prisma.user.create()` invocation:\n\n\n"
PRISMA_WITH_SOURCE = (
    "\nInvalid `prisma.user.create()` invocation in\n/app/a.js:3:9\n\n→ 3 await create(\n"
)


@pytest.mark.parametrize(
    ("template", "values"),
    [
        ("User {} not found", ["7", "404", "500", "1,042", "-3", "ab12", "INV-1042", "deadbeef"]),
        ("No mailbox {}.", ["ann@example.com", "bob.b+x@mail.example.org"]),
        ("connect ECONNREFUSED {}", ["10.0.0.7:5432", "::1:5432", "[fe80::a]:80", "db-2:5432"]),
        ("Timed out after {}", ["500ms", "500 ms", "1 second", "2.5 minutes", "1h 5m"]),
        ("Request failed with {} left", ["500 ms", "429.5 ms", "3 s"]),
        (
            "Expired at {}",
            ["2026-01-02T03:04:05.678Z", "Mon Dec 28 2026 20:45:24", "Tue, 5 Jan 2027 1:02 PM"],
        ),
        ("GET https://{} failed", ["api.test/a/b?c=d", "me:secret@api.test:8443/x"]),
        ("ENOENT: no such file, open '{}'", ["/srv/cat.png", "uploads/ann/report.pdf"]),
        ("Unknown zip code {}", ["90210", "10115"]),
        ("boom{}", ["", "\n    at run (/app/a.js:1:2)", "\r\nCall log: other"]),
    ],
)
def test_errors_that_differ_only_in_values_have_one_signature(template, values):
    assert len({compute_signature(template.format(value)) for value in values}) == 1


@pytest.mark.parametrize(
    ("template", "values"),
    [
        ("Request failed with status code {}", ["401", "429", "500"]),
        ("HTTP {} for order 17", ["401", "429"]),
        ("HTTP/1.1 {}", ["401", "429"]),
        ("{} You exceeded your quota", ["401", "429"]),
        ("Upstream responded with {}", ["502", "503"]),
        ("Webhook 17 failed ({})", ["404", "410"]),
        ("Upload failed: {}", ["403", "503"]),
        ("Stripe error: {}", ["402", "429"]),
        ('{{"statusCode":{},"id":17}}', ["401", "429"]),
        ("mail 17: {}", ["502 Bad Gateway", "504 Gateway Timeout"]),
        ("read {}", ["ECONNRESET", "ETIMEDOUT"]),
        ("Query failed: {}", ["P2002", "P2025", "E11000", "ORA-00942"]),
        ("failed (SQLSTATE {})", ["23505", "40P01", "40001"]),
        ("ffmpeg exited with {}", ["1", "137"]),
        ("ffmpeg exited with code {}", ["1", "137"]),
        ("{}: failed", ["PrismaClientKnownRequestError", "JsonWebTokenError", "getUserById"]),
        ("Cannot read properties of undefined (reading '{}')", ["id", "name"]),
        ("POST https://{}/v1 failed", ["pay.test", "mail.test"]),
        (PRISMA + "{}", ["Unique constraint failed", "Foreign key constraint failed"]),
        (PRISMA_WITH_SOURCE + "{}", ["Unique constraint failed", "Timed out"]),
        ('[\n  {{\n    "code": "{}"\n  }}\n]', ["invalid_type", "too_small"]),
    ],
)
def test_signature_keeps_status_codes_and_names(template, values):
    for value in values:
        assert value in compute_signature(template.format(value))
    assert len({signature_id(template.format(value)) for value in values}) == len(values)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("prefix", "alphabet", "length"),
    [
        ("", string.ascii_letters + string.digits + "_-", 21),
        ("c", string.ascii_lowercase + string.digits, 24),
        ("cus_", string.ascii_letters + string.digits, 14),
        ("", "0123456789abcdef", 8),
        ("", "0123456789abcdef", 24),
    ],
)
def test_random_ids_are_masked(prefix, alphabet, length):
    rng = random.Random(1)  # noqa: S311
    ids = [prefix + "".join(rng.choices(alphabet, k=length)) for _ in range(2_000)]
    ids += [str(uuid.UUID(int=rng.getrandbits(128))) for _ in range(100)]
    missed = [job for job in ids if compute_signature(f"No user {job} here") != "No user * here"]
    assert len(missed) <= len(ids) // 200  # a few look like words


def test_headline_skips_leading_line_breaks_and_adds_the_cause():
    expected = "Invalid `prisma.user.create()` invocation: Timed out"
    assert extract_headline(f"{PRISMA}Timed out\n    at run (/app/a.js:1:2)") == expected
    assert extract_headline(f"{PRISMA_WITH_SOURCE}Timed out") == expected


@pytest.mark.parametrize("message", ["", "\n\n", "\udcff", "aB" * 50_000, "a/" * 50_000])
def test_error_signature_length_is_bounded(message):
    assert len(compute_signature(message)) <= MAX_SIGNATURE_LENGTH
    assert signature_id(message).isalnum()


@pytest.mark.parametrize("password", ["p@ss", "wJalr/K7MD+bPx=", "/a/b", "7a/p@ss"])
def test_headline_masks_passwords_in_urls(password):
    headline = extract_headline(f"no postgres://app:{password}@db/app")
    assert headline == "no postgres://app:***@db/app"


@pytest.mark.parametrize(
    "url",
    ["http://api/users/ann@example.com", "http://[::1]:80/@scope", '"http://a:80","b/c@d"'],
)
def test_headline_keeps_an_at_sign_that_cannot_end_a_login(url):
    assert extract_headline(url) == url


def test_headline_masks_a_port_and_a_path_that_could_be_a_password():
    assert extract_headline("http://app:8080/a/b@example.com") == "http://app:***@example.com"
