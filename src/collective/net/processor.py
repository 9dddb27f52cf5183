"""What this machine's processor can do quickly.

A Raspberry Pi 4 and many NAS processors have no instructions for AES. ChaCha20-Poly1305 takes a quarter of AES-GCM's
time there, so new chunks and data connections prefer it.
"""

import os
from functools import cache
from pathlib import Path

_MASK = "OPENSSL_ia32cap"  # source for its form: OpenSSL's manual, OPENSSL_ia32cap(3)
_AES_BIT = 1 << 57  # in its first word


@cache
def lacks_aes() -> bool:
    """Whether the processor has no instructions for AES, or a variable disables them in OpenSSL. One of a kind whose
    features are not listed counts as one that has them."""
    return _masks_aes(os.environ.get(_MASK, "")) or _is_without(
        Path("/proc/cpuinfo").read_text(encoding="ascii", errors="replace")
    )


def _is_without(cpuinfo: str) -> bool:
    """`flags` are an x86's, `Features` an ARM's."""
    for line in cpuinfo.splitlines():
        name, _, features = line.partition(":")
        if name.strip() in ("flags", "Features"):
            return "aes" not in features.split()
    return False


def _masks_aes(mask: str) -> bool:
    """`~` before a number: these bits are taken away; otherwise they are all that is left."""
    first = mask.partition(":")[0].strip()
    try:
        bits = int(first.removeprefix("~"), 0)
    except ValueError:
        return False
    return bool(bits & _AES_BIT) == first.startswith("~")
