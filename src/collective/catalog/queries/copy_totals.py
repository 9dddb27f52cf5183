"""How many copies are placed on members, and how many of these are missing: from totals kept with every change."""

from typing import Any, Literal, NamedTuple

from collective.catalog.queries.reader import Reader


class CopyTotals(NamedTuple):
    """Versions that are not released, and their plain bytes; `missing`: that the member does not hold."""

    versions: int = 0
    missing: int = 0
    size_bytes: int = 0
    missing_bytes: int = 0

    @property
    def held(self) -> int:
        return self.versions - self.missing

    @property
    def held_bytes(self) -> int:
        return self.size_bytes - self.missing_bytes


def copy_totals(
    reader: Reader,
    by: Literal["domain", "owner", "feed_id"],
    *,
    domain: str = "",
    owner: str = "",
    store_id: bytes = b"",
) -> dict[Any, CopyTotals]:
    """By the member that is to have the copies (`domain`), or by the DataStore or its `owner`; in order. Of all, or
    only of what is given."""
    rows = reader.database.rows(
        f"SELECT {by}, sum(versions), sum(missing), CAST(total(size_bytes) AS INTEGER),"
        " CAST(total(missing_bytes) AS INTEGER) FROM placed_totals JOIN datastores USING (feed_id)"
        " WHERE ?1 IN ('', domain) AND ?2 IN ('', owner) AND ?3 IN (x'', feed_id) GROUP BY 1 ORDER BY 1",
        domain,
        owner,
        store_id,
    )
    return {row[0]: CopyTotals(*row[1:]) for row in rows}


def totals_at(reader: Reader, domain: str) -> CopyTotals:
    """Of this home's DataStores, at a member."""
    return copy_totals(reader, "domain", domain=domain, owner=reader.own_domain).get(domain, CopyTotals())
