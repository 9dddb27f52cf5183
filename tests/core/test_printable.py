"""Names in hints, as a shell reads them when they are pasted."""

import random
import subprocess

from collective.core.address import path_and_owner, quoted_address
from collective.core.printable import printable, quote

PIECES = [
    *(bytes([byte]) for byte in b"a17 '\"\\$!*\n\t\x1b\xe9\xff"),
    *(one.encode() for one in "é\u202f\u202e\u200d"),
]


def pasted(words: list[str]) -> list[bytes]:
    line = printable(f"printf '%s\\0' {' '.join(words)}")
    return subprocess.run(["bash"], input=line.encode(), capture_output=True, check=True).stdout.split(b"\0")[:-1]


def test_a_shell_reads_each_name_as_it_is() -> None:
    seeded = random.Random(1)
    names = [b"".join(seeded.choices(PIECES, k=seeded.randrange(6))) for _ in range(1000)]
    assert pasted([*map(quote, names)]) == names


def test_ordinary_names_stay_readable() -> None:
    assert quote("/media/Amélie") == "'/media/Amélie'"
    assert quote(b"/media/Am\xe9lie") == "$'/media/Am\\351lie'"


def test_an_address_is_read_back_with_its_owner() -> None:
    path, owner = "/media/10.00\u202fAM.png".encode(), "bob.media.collective"
    (word,) = pasted([quoted_address(path, owner)])
    assert path_and_owner(word.decode(), {owner}) == (path, owner)
