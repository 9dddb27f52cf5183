"""Grants as `datastore` prints them."""

from __future__ import annotations

import datetime
from collections import defaultdict
from collections.abc import Iterable, Iterator

from collective.cli.arguments import shown_name
from collective.wire import control_pb2, feed_pb2


def access_lines(info: control_pb2.DataStoreInfo) -> Iterator[str]:
    """Who may do what in a DataStore and its folders. A right that several grants give is listed once, with the latest
    end."""
    ends: defaultdict[tuple[bytes, str], dict[feed_pb2.Right.ValueType, int]] = defaultdict(dict)
    for grant in info.grants:
        rights = ends[grant.path, grant.subject]
        for right in grant.rights:
            known = rights.get(right, grant.valid_until_milliseconds)
            rights[right] = known and grant.valid_until_milliseconds and max(known, grant.valid_until_milliseconds)
    for (path, subject), rights in ends.items():
        inside = f" in {shown_name(path)}" if path != info.path else ""
        for end in dict.fromkeys(rights.values()):
            same_end = sorted(right for right in rights if rights[right] == end)
            yield _line(subject, same_end, end) + inside


def grant_line(grant: feed_pb2.Grant) -> str:
    """One grant in a sentence."""
    return _line(grant.subject, grant.rights, grant.valid_until_milliseconds)


def _line(subject: str, rights: Iterable[feed_pb2.Right.ValueType], valid_until_milliseconds: int) -> str:
    """`valid_until_milliseconds`: 0 without an end."""
    if not valid_until_milliseconds:
        return f"{subject} may {right_words(rights)}"
    end = datetime.datetime.fromtimestamp(valid_until_milliseconds / 1000).astimezone()
    return f"{subject} may {right_words(rights)} until {end:%Y-%m-%d %H:%M}"


def right_words(rights: Iterable[feed_pb2.Right.ValueType]) -> str:
    """`read,write`."""
    return ",".join(feed_pb2.Right.Name(right).lower() for right in rights)


def grant_dict(grant: feed_pb2.Grant) -> dict[str, object]:
    """The grant under the keys of `--json`."""
    return {
        "subject": grant.subject,
        "rights": [feed_pb2.Right.Name(right) for right in grant.rights],
        "valid_until_milliseconds": grant.valid_until_milliseconds,
        "granted_by": grant.granted_by,
    }
