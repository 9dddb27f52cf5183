"""The options of `datastore create | set` about overflow, retention, append-only and quotas, and how they are shown."""

import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import click

from collective.catalog.retention.overflow import OVERFLOW
from collective.cli.arguments import check_number
from collective.cli.legacy_addresses import full_address
from collective.cli.times import shown_duration
from collective.core.address import member_identity
from collective.core.errors import Misconfigured
from collective.core.sizes import format_count, format_size, parse_duration, parse_size
from collective.daemon.home import Home
from collective.wire import control_pb2

NO_QUOTA = "none"


def limit_options[Command: Callable[..., Any]](command: Command) -> Command:
    """`--overflow` and what follows; the command passes them on to `settings_request`."""
    options = (
        click.option(
            "--overflow/--no-overflow",
            default=None,
            help="While less than a tenth of this home's storage is free, the files opened longest ago move to"
            " other homes.",
        ),
        click.option(
            "--keep",
            metavar="DURATION",
            help="How long removed files and overwritten versions are kept (default: 30d; backup: 90d).",
        ),
        click.option(
            "--keep-versions",
            type=click.IntRange(0),
            metavar="N",
            help="Keep the N newest earlier versions of each existing file for longer than --keep.",
        ),
        click.option(
            "--append-only/--no-append-only",
            default=None,
            help="Nobody, you included, can change or remove a file before --keep has passed since it was written.",
        ),
        click.option("--quota", metavar="SIZE", help="The most that its files may take together; `none` for no limit."),
        click.option(
            "--quota-for",
            nargs=2,
            multiple=True,
            metavar="MEMBER SIZE",
            help="The most that files made by MEMBER may take; `none` for no limit. May be repeated.",
        ),
    )
    for option in reversed(options):
        command = option(command)
    return command


def settings_request(
    home: Home, path: bytes, owner: str, options: Mapping[str, Any]
) -> control_pb2.CreateDataStoreRequest:
    """`--strategy`, `--replicas` and the `limit_options` as the message that the catalogue applies. Raises:
    Misconfigured, Refused."""
    keep, quota, overflow = options["keep"], options["quota"], options["overflow"]
    check_number("--keep-versions", options["keep_versions"] or 0)
    if keep is not None and could_mean_months(keep):
        raise Misconfigured(f"--keep {keep} could mean minutes or months", "write it as 180d or 6min")
    limits = control_pb2.DataStoreLimits(
        keep_seconds=int(parse_duration(keep)) if keep is not None else None,
        keep_versions=options["keep_versions"],
        append_only=options["append_only"],
        quota_bytes=_quota(quota) if quota is not None else None,
        member_quotas={full_address(home, member): _quota(size) for member, size in options["quota_for"]},
    )
    return control_pb2.CreateDataStoreRequest(
        path=path,
        owner=owner,
        strategy=options["strategy"] and options["strategy"].upper(),
        replicas=options["replicas"],
        metadata={} if overflow is None else {OVERFLOW: "yes" if overflow else ""},
        limits=limits,
    )


def could_mean_months(duration: str) -> bool:
    return re.search(r"\d\s*M\b", duration) is not None


def _quota(text: str) -> int:
    if text.lower() == NO_QUOTA:
        return 0
    size_bytes = parse_size(text)
    if not size_bytes:
        raise Misconfigured("a quota of 0 bytes would refuse every file", "write `none` for no limit")
    return size_bytes


def limit_lines(info: control_pb2.DataStoreInfo) -> Iterator[str]:
    """What `datastore show` says of them."""
    limits = info.limits
    count = limits.keep_versions
    versions = f", and {format_count(count, 'version')} of each file for longer" if count else ""
    yield f"keeps what is removed or overwritten for {shown_duration(limits.keep_seconds)}{versions}"
    if limits.append_only:
        kept = shown_duration(limits.keep_seconds)
        yield f"append-only: files can be changed and removed {kept} after they were written"

    def usage(used_bytes: int, quota_bytes: int) -> str:
        quota = format_size(quota_bytes)
        return f"{format_size(used_bytes)} of {quota} are used" if info.readable else quota

    if limits.quota_bytes:
        yield f"quota: {usage(sum(info.used_by_member.values()), limits.quota_bytes)}"
        if info.readable:
            earlier = format_size(max(0, info.stored_bytes - info.size_bytes))
            yield f"removed files and earlier versions: {earlier} of as much again"
    for member, quota_bytes in sorted(limits.member_quotas.items()):
        yield f"quota of {member_identity(member)}: {usage(info.used_by_member.get(member, 0), quota_bytes)}"
