"""What one home knows of the federation: feeds, the tree, members, grants, placements. The only SQL.

*Entry*: one signed link of a *feed*. *Position*: an entry's name, (epoch, seq, hash). *Head*: the newest entry's.
*Root feed*: who is a member. *Member feed*: a member's record, DataStores, grants, wrapped keys, holding statements.
*Store feed*: a DataStore's layouts and, encrypted, its tree. *Wrap*: a DataStore key encrypted to a member's wrapping
key. *Holding*: a member's statement that it has what was placed on it. *Operation*: one change of a tree.
*Expectation*: what its writer saw. *Queued*: kept here until the owner's entry has arrived. *Overlay*: a tree with
changes on top that its database does not have yet. *Conflict*: a change that was kept under another name. *Plan*: the
operations of a command by path.
"""

from collective.catalog.catalog import Catalog, Write
from collective.catalog.commit.batch import ChooseMembers
from collective.catalog.database.connection import is_upgraded, set_temporary_folder, upgrade_database
from collective.catalog.entries.chain_rules import Gap, position_in
from collective.catalog.entries.entry import member_feed_id
from collective.catalog.entries.head_files import FolderHeadKeeper
from collective.catalog.feeds.receiver import GoesBack
from collective.catalog.feeds.rollback_check import is_returning
from collective.catalog.feeds.writer import OwnKeys
from collective.catalog.models import DataStore, HeldHere, Inline, Member, MissingCopy, Node, VersionReference
from collective.catalog.queries.reader import Reader
from collective.catalog.recovery.return_entries import SupersededEntries
from collective.catalog.snapshots.create import public_snapshot_key
from collective.catalog.snapshots.offers import OfferedSnapshot
from collective.catalog.state.members import signing_public_key
from collective.catalog.tree.namespace import located
from collective.catalog.tree.overlay import Overlay

__all__ = [
    "Catalog",
    "ChooseMembers",
    "DataStore",
    "FolderHeadKeeper",
    "Gap",
    "GoesBack",
    "HeldHere",
    "Inline",
    "Member",
    "MissingCopy",
    "Node",
    "OfferedSnapshot",
    "Overlay",
    "OwnKeys",
    "Reader",
    "SupersededEntries",
    "VersionReference",
    "Write",
    "is_returning",
    "is_upgraded",
    "located",
    "member_feed_id",
    "position_in",
    "public_snapshot_key",
    "set_temporary_folder",
    "signing_public_key",
    "upgrade_database",
]
