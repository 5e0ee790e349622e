"""Shares files with the accounts to which a server that starts as root may change.

The run cannot know that account, since a configuration file may name it. Opening the files to
everybody would not do either: PostgreSQL refuses such a key. So an ACL lists the candidates.
"""

from __future__ import annotations

import os
import pwd
import re
import stat
import struct
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

READ = stat.S_IROTH
ENTER = stat.S_IXOTH
WRITE = stat.S_IWOTH
SYSTEM_UID_MAX = 999
NOBODY = 65_534
# The format of the attribute, from linux/posix_acl.h and linux/posix_acl_xattr.h.
_ATTRIBUTE = "system.posix_acl_access"
_VERSION = 2
_OWNER = 0x01
_USER = 0x02
_GROUP = 0x04
_MASK = 0x10
_OTHERS = 0x20
_NO_ID = 0xFFFF_FFFF
_UID_OPTION = re.compile(r"(?:uid|user|userspec|\s-u)[= ]\s*(\d{1,9})\b")


def of_server(command: str) -> set[int]:
    """Return the system's accounts, and those that a command names. Only root can change to any."""
    if os.geteuid() != 0:
        return set()
    words = re.split(r"[^\w./-]+", command)
    uids = {NOBODY, *map(int, _UID_OPTION.findall(command))}
    for account in pwd.getpwall():
        if account.pw_uid <= SYSTEM_UID_MAX or account.pw_name in words:
            uids.add(account.pw_uid)
    return uids - {0}


def allow(path: Path, uids: Collection[int], permissions: int) -> None:
    """Give accounts access to a private file or folder. Without ACLs, it stays private."""
    if not uids:
        return
    of_owner = (path.stat().st_mode & stat.S_IRWXU) >> 6
    entries = [
        (_OWNER, of_owner, _NO_ID),
        *((_USER, permissions, uid) for uid in sorted(uids)),
        (_GROUP, 0, _NO_ID),
        (_MASK, permissions, _NO_ID),
        (_OTHERS, 0, _NO_ID),
    ]
    packed = b"".join(struct.pack("<HHI", *entry) for entry in entries)
    with suppress(OSError):
        os.setxattr(path, _ATTRIBUTE, struct.pack("<I", _VERSION) + packed)
