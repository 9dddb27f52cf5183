"""What one home knows of the federation: feeds, the tree, members, grants, placements. The only SQL.

*Entry*: one signed link of a *feed*; its name is (epoch, seq, hash). *Root feed*: who is a member. *Member feed*: a
member's member record, DataStores, grants, wrapped keys, holding statements. *Store feed*: a DataStore's layouts, and
encrypted, its tree. *Position*: an entry's name. *Head*: the newest entry's. *Wrap*: a DataStore key encrypted for a
member's member record. *Holding*: a member's statement that it has what was placed on it. *Operation*: one change of a
tree. *Expectation*: what its writer saw. *Queued*: kept here until the owner's entry has arrived. *Overlay*: a tree
with changes on top that its database does not have yet. *Conflict*: a change that was kept under another name. *Plan*:
the operations of a command by path.
"""

from collective.catalog.catalog import Catalog, Write
from collective.catalog.commit.batch import ChooseMembers, ConflictReport
from collective.catalog.commit.outbox import Pending, QueuedRow
from collective.catalog.database.connection import is_upgraded, upgrade_database
from collective.catalog.entries.chain_rules import Fork, Gap
from collective.catalog.entries.entry import key_name_of, member_feed_id, position_in, root_feed_id
from collective.catalog.entries.head_files import FolderHeadKeeper
from collective.catalog.feeds.receiver import GoesBack
from collective.catalog.feeds.rollback_check import is_returning
from collective.catalog.feeds.writer import OwnKeys
from collective.catalog.models import DataStore, HeldHere, Inline, Member, MissingCopy, Node, VersionReference
from collective.catalog.permissions import Verdict
from collective.catalog.queries.reader import Reader
from collective.catalog.recovery.return_entries import SupersededEntries
from collective.catalog.requests.planner import Plan
from collective.catalog.snapshots.create import public_snapshot_key
from collective.catalog.snapshots.offers import Offer
from collective.catalog.state.members import signing_public_key
from collective.catalog.tree.namespace import located
from collective.catalog.tree.overlay import Overlay
from collective.wire.feed_pb2 import Position

__all__ = [
    "Catalog",
    "ChooseMembers",
    "ConflictReport",
    "DataStore",
    "FolderHeadKeeper",
    "Fork",
    "Gap",
    "GoesBack",
    "HeldHere",
    "Inline",
    "Member",
    "MissingCopy",
    "Node",
    "Offer",
    "Overlay",
    "OwnKeys",
    "Pending",
    "Plan",
    "Position",
    "QueuedRow",
    "Reader",
    "SupersededEntries",
    "Verdict",
    "VersionReference",
    "Write",
    "is_returning",
    "is_upgraded",
    "key_name_of",
    "located",
    "member_feed_id",
    "position_in",
    "public_snapshot_key",
    "root_feed_id",
    "signing_public_key",
    "upgrade_database",
]
