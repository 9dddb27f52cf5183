"""What a thread finds after ESTALE is kept for its open."""

import asyncio
import stat
from unittest.mock import Mock

import pytest

from collective.mount.files.looked_up_again import LookedUpAgain


@pytest.mark.parametrize("was_opened", [False, True])
def test_each_retry_has_its_own_timeout(monkeypatch, was_opened) -> None:
    loop, node = Mock(), Mock(ino=5, is_directory=False, mode=stat.S_IFREG)
    monkeypatch.setattr(asyncio, "get_running_loop", lambda: loop)
    again = LookedUpAgain(Mock(xattrs=lambda ino: {}, get=lambda ino: node), Mock())

    def retry():
        again.begin(7)
        _, expire, *arguments = loop.call_later.call_args.args
        again.keeps(7, node)
        return lambda: expire(*arguments)

    expire_first = retry()
    if was_opened:
        assert again.opens(7, 5) is node
    retry()
    expire_first()
    assert again.opens(7, 5) is node
    retry()()
    assert again.opens(7, 5) is None
