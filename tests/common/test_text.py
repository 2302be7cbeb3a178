"""Text files as editors save them."""

import pytest

from quorumlog.common.text import TextInvalid, decode_text, printable, read_text


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
def test_marks_and_line_ends_do_not_change_the_text(encoding):
    assert decode_text("\ufeffé\r\n\ufeffb\rc\n".encode(encoding)) == "é\nb\nc\n"


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (b"a\n\xe9", "line 2 is not valid UTF-8"),
        (b"\xfe\xff\0\n\xdc\0", "line 2 is not valid UTF-16"),
        ("a".encode("utf-16-le"), "UTF-16 without"),
        (b"a" * 9, "limit of 8"),
    ],
)
def test_an_unreadable_file_names_the_cause(tmp_path, data, cause):
    (tmp_path / "file").write_bytes(data)
    with pytest.raises(TextInvalid, match=cause):
        read_text(tmp_path / "file", 8)


def test_control_characters_are_escaped():
    assert printable("é \x1b[2J\n\x9b\u202e\t", keep="\t") == "é \\x1b[2J\\n\\x9b\\u202e\t"
