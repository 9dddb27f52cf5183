"""Commits changes or sends them to their owner; uploads; the leases and inode numbers that mounts hold."""
