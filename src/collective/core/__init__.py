"""Definitions that every package uses: addresses, clocks, errors, sizes, layouts, observation.

Small modules, most of them pure; a few wrap the system (`whole_files`, `processes`, `system_calls`). Each is imported
by its own name (`from collective.core.errors import Refused`), so that a reader sees where a definition comes from.
"""

__all__ = ["address", "clock", "errors", "layout", "observe", "sizes", "timestamps"]
