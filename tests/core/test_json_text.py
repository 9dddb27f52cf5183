"""Files that people edit by hand: every usual encoding is read, every usual slip named with its line and remedy."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from collective.core.errors import Misconfigured
from collective.core.json_text import parse_json_text

scalars = st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text()
values = st.recursive(scalars, lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner), max_leaves=20)


@given(value=values, indent=st.none() | st.integers(0, 3), ascii_only=st.booleans())
def test_what_the_standard_library_writes_is_read(value: object, indent: int | None, ascii_only: bool) -> None:
    """A correct file means what it always meant."""
    text = json.dumps(value, indent=indent, ensure_ascii=ascii_only)
    assert parse_json_text(text.encode(errors="surrogatepass" if ascii_only else "ignore")).value == json.loads(
        text.encode(errors="surrogatepass" if ascii_only else "ignore")
    )


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_encodings_that_editors_save(encoding: str) -> None:
    assert parse_json_text('{\r\n "path": "/media/Müller"\r\n}'.encode(encoding)).value == {"path": "/media/Müller"}


def test_lines_of_values() -> None:
    """Each value's line, that of its key in an object; of what is not there, that of what is around it."""
    text = parse_json_text(b'{\n "a": 1,\n "b": [\n  {"c":\n   2}\n ]\n}')
    assert text.line_of(("a",)) == 2
    assert text.line_of(("b", 0, "c")) == 4
    assert text.line_of(("b", 7, "x")) == 3
    assert text.line_of(("z",)) == 1


@pytest.mark.parametrize(
    ("text", "words", "remedy"),
    [
        ("", "empty", "{}"),
        ('{\n "a": 1,\n}', "line 2: nothing follows after the last comma", "remove that comma"),
        ('{"a": [1,\n 2,\n ]}', "line 2", "remove that comma"),
        ('{\n "a": 1\n "b": 2\n}', "line 2: a comma is missing", "at the end of this line"),
        ("{\n // my home\n}", "line 2: JSON has no comments: // my home", "remove it"),
        ('{\n "a": 1 # one\n}', "line 2: JSON has no comments: # one", "remove it"),
        ("{\n “a”: 1}", "line 2: “a” has quotes of another kind", "straight double quotes"),
        ("{'a': 1}", "'a' has quotes", "straight double quotes"),
        ('{"a": 10GB}', "10GB stands without quotes", 'write "10GB"'),
        ('{"a": True}', "no True", "write true"),
        ('{"a": NaN}', "NaN", "another"),
        ('{"a": "C:\\disk"}', "backslash", r"\\"),
        ('{"a": "b\n}', "line 1", "where the text ends"),
        ('{\n"a": 1,\n"a": 2}', 'line 3: "a" is set in line 2 already', "one of the two"),
        ('{\n "a": {\n "b": 1\n}', "line 1: the { of this line is never closed", "}"),
        ('{"a": [1}', "} closes the [ of line 1", "]"),
        ('{"a": 1}\n}', "line 2: } follows", "remove"),
        ('{"a": }', "missing before }", "write it"),
        ('{"a" 1}', "colon", "write one"),
        ("```json\n{}\n```", "copied", "remove such lines"),
        ("[" * 1000, "brackets", ""),
    ],
)
def test_slips_are_named(text: str, words: str, remedy: str) -> None:
    with pytest.raises(Misconfigured) as caught:
        parse_json_text(text.encode())
    assert words in caught.value.message
    assert remedy in caught.value.hint


def test_another_encoding_is_not_guessed() -> None:
    """A code page says nowhere which one it is: the line is named, and what to do."""
    with pytest.raises(Misconfigured, match="line 2") as caught:
        parse_json_text('{\n"path": "/media/Müller"}'.encode("cp1252"))
    assert "UTF-8" in caught.value.hint


@given(raw=st.binary(max_size=200) | st.text("{}[]\",:1tn \n'/").map(str.encode))
def test_anything_is_read_or_refused(raw: bytes) -> None:
    """No other error comes out, whatever lies there; what is read is what the standard library reads."""
    try:
        value = parse_json_text(raw).value
    except Misconfigured:
        return
    assert json.loads(raw.decode(json.detect_encoding(raw))) == value


@pytest.mark.parametrize("raw", [bytes(3), bytes(301), b'{"node": ' + bytes(64)])
def test_a_zeroed_file_is_called_damaged(raw: bytes) -> None:
    with pytest.raises(Misconfigured, match="damaged") as caught:
        parse_json_text(raw)
    assert "backup" in caught.value.hint
