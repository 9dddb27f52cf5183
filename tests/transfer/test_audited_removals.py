"""The audit log's lines about what other members removed and moved."""

import json
from pathlib import Path
from unittest.mock import Mock

from support.clocks import ManualClock
from support.writing import FOLDER, World

from collective.catalog import datastores
from collective.daemon.audit_log import AuditLog, read_audit
from collective.daemon.auditor import audited_submit
from collective.wire import feed_pb2, submit_pb2


async def test_each_change_is_noted_once_with_the_path_of_its_time(members: World, tmp_path: Path) -> None:
    """Although its folder moves in the same call, the call is repeated, and the member names no actor."""
    alice, bob = members.members["alice"], members.members["bob"]
    store = datastores.create_datastore(alice.catalog.writer, b"/media", 0, 0, {}).feed_id
    rights = [feed_pb2.READ, feed_pb2.WRITE, feed_pb2.DELETE]
    datastores.grant(alice.catalog.writer, b"/media", rights, "bob@media.collective")
    made = await alice.make(store, b"taxes", mode=FOLDER)
    folder = made.operation.create.inode
    file = await alice.make(store, b"a.pdf", b"x", parent=folder)
    await alice.submit.submit(store, [made, file], compare_and_set=False)
    members.flow()
    changes = [
        bob.change(unlink=feed_pb2.Unlink(parent=folder, name=b"a.pdf", inode=file.operation.create.inode)),
        bob.change(
            rename=feed_pb2.Rename(inode=folder, from_parent=1, from_name=b"taxes", to_parent=1, to_name=b"old")
        ),
    ]
    changes[0].operation.actor = ""
    log = AuditLog(tmp_path, ManualClock())
    submit = audited_submit(lambda _, request: alice.submit.receive(bob.domain, request), log, alice.catalog.reader)
    caller = Mock(identity=Mock(address=f"coord@{bob.domain}"))
    for _ in range(2):
        await submit(caller, submit_pb2.SubmitRequest(store_id=store, operations=changes))
    log.sync()
    assert [(one["by"], one["path"], one.get("new_path")) for one in map(json.loads, read_audit(tmp_path))] == [
        (f"coord@{bob.domain}", "/media/taxes/a.pdf", None),
        (f"client@{bob.domain}", "/media/taxes", "/media/old"),
    ]
