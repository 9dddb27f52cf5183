"""Where Ubuntu 25.04 and later let users mount: AppArmor confines fusermount3 to some folders.

Source: apparmor's profile `fusermount3`, which also reads `local/fusermount3`.
"""

import re
import shlex
from pathlib import Path

from collective.core.file_lookup import exists

PROFILES = Path("/etc/apparmor.d")
FREE = ("/home/", "/root/", "/mnt/", "/media/", "/tmp/", "/run/user/")


def advice(directory: Path, profiles: Path = PROFILES) -> str:
    """What to do when fusermount3 may not mount at this real directory, "" where the profile does not forbid it."""
    folder = f"{directory}/"
    if folder.startswith(FREE) or not exists(profiles / "fusermount3"):
        return ""
    path = re.sub(r'([\\"*?^{}\[\]])', r"\\\1", folder)
    rules = (
        f'mount fstype=fuse.collective options=(nosuid,nodev) options in (ro,rw,noatime) -> "{path}", umount "{path}",'
    )
    return (
        "AppArmor lets users mount below /home, /mnt, /media and /tmp alone. Mount there, or allow this folder:"
        f" echo {shlex.quote(rules)} | sudo tee -a {shlex.quote(str(profiles))}/local/fusermount3"
        f" && sudo apparmor_parser -r {profiles}/fusermount3"
    )
