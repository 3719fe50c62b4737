import pytest

from sturdis.access.local.passwords import read_password
from sturdis.errors import AccessError

pytestmark = pytest.mark.pure


def read(tmp_path, content):
    file = tmp_path / "password"
    file.write_bytes(content)
    return read_password(str(file)).password


@pytest.mark.parametrize("end", ["", "\n", "\r\n", "\r", "\n\n", "\r\n\r\n", "\n \t\n"])
def test_byte_order_mark_and_blank_lines_are_not_part_of_the_password(tmp_path, end):
    assert read(tmp_path, f"\ufeffp\u00e4ss{end}".encode()) == "p\u00e4ss"


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_rejects_other_encodings_without_showing_the_password(tmp_path, encoding):
    with pytest.raises(AccessError, match=r"from '.*password'") as exc_info:
        read(tmp_path, "hunter22\r\n".encode(encoding))
    assert exc_info.value.why == "it contains NUL bytes, as UTF-16 and binary files do"
    assert exc_info.value.do == "save the file as UTF-8"


def test_keeps_spaces_and_binary_bytes_in_password(tmp_path):
    assert read(tmp_path, b" a\xff b \r\n\r\n") == " a\udcff b "


def test_binary_password_may_begin_like_a_byte_order_mark(tmp_path):
    assert read(tmp_path, b"\xff\xfea") == "\udcff\udcfea"


def test_file_with_only_a_mark_and_blank_lines_is_empty(tmp_path):
    with pytest.raises(AccessError) as exc_info:
        read(tmp_path, b"\xef\xbb\xbf\r\n\n")
    assert exc_info.value.why == "it is empty"
