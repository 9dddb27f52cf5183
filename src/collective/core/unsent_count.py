"""How many changes a mount has not sent. The count is taken every second, so it stops at LISTED_CHANGES."""

from collective.core.sizes import format_count

LISTED_CHANGES = 100  # of one journal


def format_unsent(count: int, noun: str = "change") -> str:
    """For people, of one journal's count or a sum that includes some: `99 changes`, `100 or more changes`."""
    return format_count(count, noun if count < LISTED_CHANGES else f"or more {noun}")
