"""Encrypted chunks: splitting, encrypting, naming, storing on disks, choosing their homes. No names, no grants.

*Segment*: 64 KiB of plain bytes, encrypted by itself. *Chunk*: up to 8 MiB of segments under one key, named by its id.
*Hash list*: the hash of each encrypted segment; the id is the hash of the list. *Page*: 512 chunks of a version,
listed; a public page has their ids, the encrypted page beside it their keys. *Store*: a disk of chunks. *Quarantine*:
where broken chunks are set aside.
"""

from collective.chunks.chunk_file import read_buffer_bytes
from collective.chunks.disk import OtherDisk, is_served
from collective.chunks.disk_reader import DiskReader
from collective.chunks.encryption import (
    HASH_BYTES,
    EncryptedChunk,
    chunk_id,
    decrypt_segments,
    derive_chunk_key,
    derive_store_secret,
    encrypt_chunk,
    hash_segments,
    verify_hashes,
)
from collective.chunks.pages import compute_layout_hash, decrypt_key_page, encrypt_key_page, newest_format_in, page_name
from collective.chunks.placement import (
    CandidateMember,
    CandidateNode,
    PlacementInput,
    is_fast,
    place_members,
    rank_hosts,
    rank_nodes,
)
from collective.chunks.scrub import Scrubber
from collective.chunks.store import ChunkStore

__all__ = [
    "HASH_BYTES",
    "CandidateMember",
    "CandidateNode",
    "ChunkStore",
    "DiskReader",
    "EncryptedChunk",
    "OtherDisk",
    "PlacementInput",
    "Scrubber",
    "chunk_id",
    "compute_layout_hash",
    "decrypt_key_page",
    "decrypt_segments",
    "derive_chunk_key",
    "derive_store_secret",
    "encrypt_chunk",
    "encrypt_key_page",
    "hash_segments",
    "is_fast",
    "is_served",
    "newest_format_in",
    "page_name",
    "place_members",
    "rank_hosts",
    "rank_nodes",
    "read_buffer_bytes",
    "verify_hashes",
]
