"""Opens the bucket in which a storage node keeps its chunks, with the settings that other S3 programs use too.

Source: https://docs.aws.amazon.com/sdkref/latest/guide/file-format.html
"""

import configparser
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING

from obstore.exceptions import BaseError
from obstore.store import S3Store

from collective.chunks.bucket import Bucket
from collective.core.clock import Clock
from collective.core.errors import Misconfigured
from collective.daemon.home_folder import HomeFolder, bucket_of

if TYPE_CHECKING:
    from obstore.store import S3Credential

REQUEST_SECONDS = 120.0  # 8 MiB at 0.6 Mbit/s
RETRY_SECONDS = 10.0
RETRIES = 3
KEY_SECONDS = 310.0  # the library asks for the key five minutes before its end: so every ten seconds
FORMS = {  # the library ends in a panic at what does not fit into an address or a header
    "endpoint": (
        r"(?i)https?://[\w.:@%\[\]-]+(/[!-~]*)?",
        "write AWS_ENDPOINT_URL as http://HOST:PORT or https://HOST",
    ),
    "region": (r"[\w.:-]+", "write AWS_REGION as one word, such as eu-central-1"),
    "access_key_id": (r"[ -~]+", "write AWS_ACCESS_KEY_ID in one line"),
    "session_token": (r"[ -~]+", "write AWS_SESSION_TOKEN in one line"),
}


def open_bucket(home: HomeFolder, node: str, address: str, ca_key_hash: bytes, url: str, clock: Clock) -> Bucket:
    """Take a bucket for the node of this name, whose `address` others are shown. Blocks. Raises: Misconfigured,
    Unreachable."""
    try:
        return Bucket.open(objects_at(url), url, home.path / f"{node}.bucket", address, ca_key_hash, clock)
    except BaseException as error:
        if type(error).__name__ != "PanicException":  # the library's answer to a malformed URL; it cannot be imported
            raise
        hint = "look at the bucket's name, and at the host and port in AWS_ENDPOINT_URL"
        raise Misconfigured(f"{url} cannot be opened: no request can be made of its address", hint) from error


def objects_at(url: str) -> S3Store:
    """The store below a bucket's prefix. Sends no request. Raises: Misconfigured."""
    name, prefix = bucket_of(url)
    settings = s3_settings(os.environ)
    endpoint = settings.get("endpoint", "")
    authorities = settings.pop("root_certificate", "")
    for variable in ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"):
        if os.environ.get(variable) != settings.get("endpoint"):
            os.unsetenv(variable)  # the library reads them too, even empty ones

    def current_key() -> S3Credential:
        """Another program renews temporary keys in the file."""
        nonlocal settings
        with suppress(Misconfigured):  # it is being rewritten
            settings = s3_settings(os.environ)
        return {
            "access_key_id": settings["access_key_id"],
            "secret_access_key": settings["secret_access_key"],
            "token": settings.get("session_token"),
            "expires_at": datetime.now(UTC) + timedelta(seconds=KEY_SECONDS),
        }

    try:
        return S3Store(
            name,
            prefix=prefix or None,
            config=settings,  # type: ignore[arg-type]
            credential_provider=current_key,
            disable_bulk_delete=True,  # not every store has it, and chunks are deleted one by one
            client_options={
                "allow_http": endpoint.lower().startswith("http://"),
                "timeout": timedelta(seconds=REQUEST_SECONDS),
                **({"root_certificate": Path(os.path.expanduser(authorities)).read_bytes()} if authorities else {}),
            },
            retry_config={"max_retries": RETRIES, "retry_timeout": timedelta(seconds=RETRY_SECONDS)},
        )
    except (BaseError, OSError, ValueError) as error:
        raise Misconfigured(f"{url} cannot be opened: {error}", "look at the prefix and the AWS_ variables") from error


def s3_settings(environment: Mapping[str, str]) -> dict[str, str]:
    """Keys, region and endpoint: from variables, else from the files that `aws configure` writes.

    Raises: Misconfigured for a malformed setting, and without a key: the library would ask a machine of the network
    for one.
    """
    profile = environment.get("AWS_PROFILE") or "default"
    kept = configparser.ConfigParser(interpolation=None)
    files = {
        environment.get("AWS_CONFIG_FILE") or "~/.aws/config": f"profile {profile}",
        environment.get("AWS_SHARED_CREDENTIALS_FILE") or "~/.aws/credentials": profile,
    }
    section: dict[str, str] = {}
    for file, title in files.items():
        try:
            kept.read(os.path.expanduser(file), encoding="utf-8")
        except (configparser.Error, OSError, ValueError) as error:
            cause = str(error).partition("\n")[0]  # the other lines quote the file, with its secrets
            raise Misconfigured(f"{file} cannot be read: {cause}", "write it as `aws configure` does") from None
        for name in (profile, title):
            section |= dict(kept[name]) if kept.has_section(name) else {}
    # a session token is valid only with the key that it was issued for
    token = environment.get("AWS_SESSION_TOKEN")
    if not environment.get("AWS_ACCESS_KEY_ID"):
        token = section.get("aws_session_token") or token
    found = {
        "access_key_id": environment.get("AWS_ACCESS_KEY_ID") or section.get("aws_access_key_id"),
        "secret_access_key": environment.get("AWS_SECRET_ACCESS_KEY") or section.get("aws_secret_access_key"),
        "session_token": token,
        "region": environment.get("AWS_REGION") or environment.get("AWS_DEFAULT_REGION") or section.get("region"),
        "endpoint": environment.get("AWS_ENDPOINT_URL_S3")
        or environment.get("AWS_ENDPOINT_URL")
        or _nested_endpoint(kept.get(f"services {section.get('services')}", "s3", fallback=""))
        or section.get("endpoint_url")
        or _nested_endpoint(section.get("s3", "")),
        "root_certificate": environment.get("AWS_CA_BUNDLE") or section.get("ca_bundle"),
    }
    if not found["access_key_id"] or not found["secret_access_key"]:
        raise Misconfigured(
            "the object store's key is not known",
            f"set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or write them to ~/.aws/credentials under [{profile}]",
        )
    settings = {name: value.strip() for name, value in found.items() if value}
    for name, (pattern, hint) in FORMS.items():
        if name in settings and not re.fullmatch(pattern, settings[name], re.ASCII):
            raise Misconfigured(f"the object store's {name.replace('_', ' ')} is malformed", hint)
    return settings


def _nested_endpoint(lines: str) -> str:
    """From the indented lines below `s3 =`; "" if they have none."""
    found = re.search(r"^endpoint_url[ \t]*=(.*)", lines, re.MULTILINE)
    return found[1] if found else ""
