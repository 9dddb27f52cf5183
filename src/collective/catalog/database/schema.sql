-- The catalogue's tables as the first release has them: schema 5 (docs/protocol/database.md). Entries are what was
-- signed; the derived tables can be rebuilt from them.

CREATE TABLE meta (key TEXT PRIMARY KEY, value INTEGER NOT NULL) STRICT;
INSERT INTO meta VALUES ('changes', 0), ('lamport', 0), ('joined', 0), ('staged', 0);
INSERT INTO meta VALUES ('pages_wanted', 0);   -- open requests to fetch missing pages from other holders

CREATE TABLE feeds (
    id INTEGER PRIMARY KEY,
    feed_id BLOB NOT NULL UNIQUE,
    kind TEXT NOT NULL,                      -- root, member, store
    owner TEXT NOT NULL,                     -- member domain; '' for the root feed
    epoch_number INTEGER NOT NULL,
    epoch_id BLOB NOT NULL,
    seq INTEGER NOT NULL,                    -- of the head
    hash BLOB NOT NULL,
    lamport INTEGER NOT NULL,
    opened_seq INTEGER NOT NULL,             -- sealed parts are applied up to here
    forked INTEGER NOT NULL DEFAULT 0,
    dropped_seq INTEGER NOT NULL DEFAULT 0,  -- entries up to here are dropped; the snapshot with that base stands for them
    tree INTEGER NOT NULL DEFAULT 0          -- a store's number in tables by `store` or `tree`; of other feeds their id
) STRICT;
CREATE UNIQUE INDEX feeds_by_tree ON feeds (tree);

CREATE TABLE entries (
    feed INTEGER NOT NULL REFERENCES feeds(id),
    seq INTEGER NOT NULL,
    hash BLOB NOT NULL,
    entry BLOB NOT NULL,
    PRIMARY KEY (feed, seq)
) STRICT;

CREATE TABLE forks (
    feed_id BLOB NOT NULL,
    seq INTEGER NOT NULL,
    entry BLOB NOT NULL,
    PRIMARY KEY (feed_id, seq, entry)
) STRICT;

CREATE TABLE keys (name BLOB PRIMARY KEY, feed_id BLOB NOT NULL, key BLOB NOT NULL) STRICT;
CREATE TABLE pages (name BLOB PRIMARY KEY, page BLOB NOT NULL) STRICT;
CREATE TABLE held (feed_id BLOB NOT NULL, version_id BLOB NOT NULL, PRIMARY KEY (feed_id, version_id)) STRICT, WITHOUT ROWID;

-- ------------------------------------------------------------ derived

-- the epochs on the chain as it stands here
CREATE TABLE epochs (
    feed INTEGER NOT NULL REFERENCES feeds(id),
    number INTEGER NOT NULL,
    epoch_id BLOB NOT NULL,
    first_seq INTEGER NOT NULL,
    PRIMARY KEY (feed, number)
) STRICT, WITHOUT ROWID;

-- the newest snapshots that entries point to
CREATE TABLE snapshots (
    feed INTEGER NOT NULL REFERENCES feeds(id),
    base_seq INTEGER NOT NULL,
    seq INTEGER NOT NULL,                    -- of the entry that carries the pointer
    public_version BLOB NOT NULL,
    sealed_version BLOB NOT NULL,
    PRIMARY KEY (feed, base_seq)
) STRICT, WITHOUT ROWID;

-- ids absorbed, also by trees that do not show
CREATE TABLE absorbed (
    writer TEXT NOT NULL,
    random BLOB NOT NULL,
    tree INTEGER NOT NULL,
    seq INTEGER NOT NULL,
    PRIMARY KEY (writer, random, tree)
) STRICT, WITHOUT ROWID;
CREATE VIEW operations AS
    SELECT a.writer, a.random, f.id AS feed, a.seq FROM absorbed a JOIN feeds f ON f.tree = a.tree;

CREATE TABLE refused (
    tree INTEGER NOT NULL,
    seq INTEGER NOT NULL,
    number INTEGER NOT NULL,
    reason TEXT NOT NULL,
    PRIMARY KEY (tree, seq, number)
) STRICT, WITHOUT ROWID;
CREATE VIEW refused_operations AS
    SELECT f.id AS feed, r.seq, r.number, r.reason FROM refused r JOIN feeds f ON f.tree = r.tree;

CREATE TABLE members (
    domain TEXT PRIMARY KEY,
    roster_order INTEGER NOT NULL,           -- seq of the admission
    generation INTEGER NOT NULL,
    ca BLOB NOT NULL,
    feed_id BLOB NOT NULL UNIQUE,
    removed INTEGER NOT NULL DEFAULT 0
) STRICT;

CREATE TABLE signing_keys (domain TEXT PRIMARY KEY, certificate BLOB NOT NULL, seq INTEGER NOT NULL) STRICT;
CREATE TABLE cards (domain TEXT PRIMARY KEY, card BLOB NOT NULL) STRICT;

CREATE TABLE datastores (
    feed_id BLOB PRIMARY KEY,
    owner TEXT NOT NULL,
    path BLOB NOT NULL,
    lamport INTEGER NOT NULL,                -- of the first definition: who was first
    definition BLOB NOT NULL
) STRICT;

CREATE TABLE grants (
    id BLOB PRIMARY KEY,
    owner TEXT NOT NULL,
    seq INTEGER NOT NULL,
    grant_ BLOB NOT NULL
) STRICT;

CREATE TABLE wraps (
    feed_id BLOB NOT NULL,
    key_name BLOB NOT NULL,
    recipient TEXT NOT NULL,
    recipient_key BLOB NOT NULL,
    wrapped BLOB NOT NULL,
    PRIMARY KEY (feed_id, key_name, recipient, recipient_key)
) STRICT;

CREATE TABLE versions (
    feed_id BLOB NOT NULL,
    version_id BLOB NOT NULL,
    seq INTEGER NOT NULL,
    size_bytes INTEGER NOT NULL,
    released INTEGER NOT NULL DEFAULT 0,
    layout BLOB NOT NULL,
    writer TEXT NOT NULL DEFAULT '',         -- who held it by the entry
    PRIMARY KEY (feed_id, version_id)
) STRICT;

CREATE TABLE placements (
    feed_id BLOB NOT NULL,
    version_id BLOB NOT NULL,
    domain TEXT NOT NULL,
    rank INTEGER NOT NULL,
    PRIMARY KEY (feed_id, version_id, domain)
) STRICT, WITHOUT ROWID;
CREATE INDEX placements_by_domain ON placements (domain, feed_id);

CREATE TABLE holdings (
    feed_id BLOB NOT NULL,
    domain TEXT NOT NULL,
    seq INTEGER NOT NULL,                    -- how far it counts on the chain here: a later epoch based before it cuts it
    epoch_number INTEGER NOT NULL DEFAULT 1,
    head_seq INTEGER NOT NULL DEFAULT 0,     -- as it was stated
    PRIMARY KEY (feed_id, domain)
) STRICT;
CREATE TABLE holding_exceptions (
    feed_id BLOB NOT NULL,
    domain TEXT NOT NULL,
    version_id BLOB NOT NULL,
    PRIMARY KEY (feed_id, domain, version_id)
) STRICT, WITHOUT ROWID;

CREATE TABLE store_numbers (store INTEGER PRIMARY KEY, next_number INTEGER NOT NULL) STRICT;

CREATE TABLE inodes (
    store INTEGER NOT NULL,
    number INTEGER NOT NULL,
    mode INTEGER NOT NULL,
    uid INTEGER NOT NULL,
    gid INTEGER NOT NULL,
    rdev INTEGER NOT NULL,
    link_count INTEGER NOT NULL,
    size_bytes INTEGER NOT NULL,
    mtime_ns INTEGER NOT NULL,
    ctime_ns INTEGER NOT NULL,
    atime_ns INTEGER NOT NULL,
    symlink_target BLOB,
    version_id BLOB,                         -- NULL: inline content, or none
    creator TEXT NOT NULL DEFAULT '',        -- member domain of who made it
    content_change INTEGER NOT NULL DEFAULT 0,   -- seq * 1024 + place in the entry
    content_actor TEXT NOT NULL DEFAULT '',
    provisional INTEGER NOT NULL DEFAULT 0,
    content BLOB,                            -- serialized Content; last, so that a listing never reads it
    PRIMARY KEY (store, number)
) STRICT;
CREATE INDEX inodes_by_version ON inodes (version_id) WHERE version_id IS NOT NULL;

CREATE TABLE links (
    store INTEGER NOT NULL,
    parent INTEGER NOT NULL,
    name BLOB NOT NULL,
    inode INTEGER NOT NULL,
    PRIMARY KEY (store, parent, name)
) STRICT, WITHOUT ROWID;
CREATE INDEX links_by_inode ON links (store, inode);

CREATE TABLE xattrs (
    store INTEGER NOT NULL,
    inode INTEGER NOT NULL,
    name BLOB NOT NULL,
    value BLOB NOT NULL,
    PRIMARY KEY (store, inode, name)
) STRICT, WITHOUT ROWID;

-- contents that were replaced or removed
CREATE TABLE history (
    store INTEGER NOT NULL,
    inode INTEGER NOT NULL,
    change INTEGER NOT NULL,                 -- that made it, as inodes.content_change
    content BLOB,                            -- serialized Content
    version_id BLOB,
    size_bytes INTEGER NOT NULL,
    mtime_ns INTEGER NOT NULL,
    actor TEXT NOT NULL,
    replaced_change INTEGER NOT NULL,
    replaced_ns INTEGER NOT NULL,
    removed INTEGER NOT NULL,                -- 1: the file itself went
    PRIMARY KEY (store, inode, change)
) STRICT, WITHOUT ROWID;
CREATE INDEX history_by_version ON history (version_id) WHERE version_id IS NOT NULL;

-- where an inode stood when its last name went
CREATE TABLE gone (
    store INTEGER NOT NULL,
    inode INTEGER NOT NULL,
    parent INTEGER NOT NULL,
    name BLOB NOT NULL,
    change INTEGER NOT NULL,
    PRIMARY KEY (store, inode)
) STRICT, WITHOUT ROWID;
CREATE INDEX gone_by_name ON gone (store, parent, name);

CREATE TABLE number_leases (
    store INTEGER NOT NULL,
    first INTEGER NOT NULL,
    count INTEGER NOT NULL,
    domain TEXT NOT NULL,
    PRIMARY KEY (store, first)
) STRICT, WITHOUT ROWID;

-- ------------------------------------------------------------ this home's own

-- leased to this home and not handed out yet
CREATE TABLE number_stock (
    feed_id BLOB NOT NULL,
    first INTEGER NOT NULL,
    count INTEGER NOT NULL,
    PRIMARY KEY (feed_id, first)
) STRICT, WITHOUT ROWID;

-- changes on their way to the owner of their DataStore
CREATE TABLE staged (
    number INTEGER PRIMARY KEY AUTOINCREMENT,
    feed_id BLOB NOT NULL,
    writer TEXT NOT NULL,
    random BLOB NOT NULL,
    state TEXT NOT NULL,                     -- waiting, sent, done, refused
    reason TEXT NOT NULL DEFAULT '',
    shown INTEGER NOT NULL DEFAULT 1,        -- 0: refused, and nothing would be lost by not showing it
    since_ms INTEGER NOT NULL,
    size_bytes INTEGER NOT NULL,
    version_id BLOB,
    operation BLOB NOT NULL,                 -- StagedOperation; its pages are in `pages`
    UNIQUE (writer, random)
) STRICT;
CREATE INDEX staged_by_store ON staged (feed_id, state, number);
CREATE INDEX staged_by_version ON staged (version_id) WHERE version_id IS NOT NULL;

-- at the owner: what was kept elsewhere than its writer wanted, so that the writer's later changes find it
CREATE TABLE name_detours (
    feed_id BLOB NOT NULL,
    writer TEXT NOT NULL,
    parent INTEGER NOT NULL,
    name BLOB NOT NULL,
    inode INTEGER NOT NULL,
    to_parent INTEGER NOT NULL,
    to_name BLOB NOT NULL,
    at_ms INTEGER NOT NULL,
    PRIMARY KEY (feed_id, writer, parent, name, inode)
) STRICT, WITHOUT ROWID;
CREATE TABLE inode_detours (
    feed_id BLOB NOT NULL,
    writer TEXT NOT NULL,
    inode INTEGER NOT NULL,
    content BLOB NOT NULL,                   -- of the conflict file, as an expectation names it; empty: whatever it is
    to_inode INTEGER NOT NULL,
    at_ms INTEGER NOT NULL,
    PRIMARY KEY (feed_id, writer, inode, content)
) STRICT, WITHOUT ROWID;

CREATE TABLE conflicts (
    number INTEGER PRIMARY KEY AUTOINCREMENT,
    at_ms INTEGER NOT NULL,
    feed_id BLOB NOT NULL,
    writer TEXT NOT NULL,
    random BLOB NOT NULL,                    -- of the operation id
    wanted BLOB NOT NULL,                    -- path within the DataStore
    kept BLOB NOT NULL,
    name BLOB NOT NULL,                      -- the last part of `kept`
    reason TEXT NOT NULL,
    UNIQUE (writer, random)
) STRICT;

CREATE TABLE snapshot_blocks (
    feed_id BLOB NOT NULL,
    base_seq INTEGER NOT NULL,
    sealed INTEGER NOT NULL,                 -- 0: the public snapshot, 1: the sealed one
    number INTEGER NOT NULL,
    block BLOB NOT NULL,                     -- SnapshotBlock
    PRIMARY KEY (feed_id, base_seq, sealed, number)
) STRICT;

-- entries that a later epoch left behind; kept as evidence, handed to the feed's owner, replayed by the owner
CREATE TABLE abandoned (
    feed_id BLOB NOT NULL,
    epoch_number INTEGER NOT NULL,
    epoch_id BLOB NOT NULL,
    seq INTEGER NOT NULL,
    hash BLOB NOT NULL,
    entry BLOB NOT NULL,
    handed_epoch INTEGER NOT NULL DEFAULT 0, -- the feed's epoch when they were handed over; again at every later one
    replayed INTEGER NOT NULL DEFAULT 0,     -- at the owner
    PRIMARY KEY (feed_id, epoch_number, seq, hash)
) STRICT, WITHOUT ROWID;

-- own feeds on which nothing is signed until all members reported what they have
CREATE TABLE doubts (feed_id BLOB PRIMARY KEY, reason TEXT NOT NULL) STRICT, WITHOUT ROWID;

-- trees that no feed shows: in the making, or left over
CREATE TABLE loose_trees (number INTEGER PRIMARY KEY) STRICT;
