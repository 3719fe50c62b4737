import pytest

from sturdis.errors import AccessError
from sturdis.local.passwords import read_password


def read(tmp_path, content):
    file = tmp_path / "password"
    file.write_bytes(content)
    return read_password(str(file)).password


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le"])
@pytest.mark.parametrize("end", ["", "\n", "\r\n", "\r", "\n\n", "\r\n\r\n", "\n \t\n"])
def test_a_byte_order_mark_and_blank_lines_are_not_part_of_the_password(tmp_path, encoding, end):
    assert read(tmp_path, f"\ufeffp\u00e4ss{end}".encode(encoding)) == "p\u00e4ss"


def test_spaces_and_bytes_on_the_line_are_kept(tmp_path):
    assert read(tmp_path, b" a\xff b \r\n\r\n") == " a\udcff b "


@pytest.mark.parametrize(
    ("content", "cause"), [(b"\xef\xbb\xbf\r\n\n", "empty"), (b"\xff\xfea", "not valid UTF-16")]
)
def test_a_file_without_a_password_is_refused(tmp_path, content, cause):
    with pytest.raises(AccessError) as refusal:
        read(tmp_path, content)
    assert cause in refusal.value.why
