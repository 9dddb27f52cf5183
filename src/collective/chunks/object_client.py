"""Requests to an object store, and what their failures mean.

A status of 200 proves little: a gateway in front of the store may answer every request with a page of its own.
"""

import contextlib
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from obstore.exceptions import BaseError, GenericError

from collective.chunks.backend import NOT_DELETED, NOT_READ, NOT_WRITTEN, STORE_FULL_HINT, ObjectStoreError

if TYPE_CHECKING:
    from obstore.store import MemoryStore, S3Store

    Objects = S3Store | MemoryStore

NAMES_AT_ONCE = 1000  # as many as one answer of S3 has
SERVERS_HINT = "look at the object store's servers, and at what stands in front of them"
HINTS = {  # by what the cause says; the first that fits
    "NoSuchBucket": "make the bucket; its name, and AWS_ENDPOINT_URL, may be mistyped",
    "InvalidBucketName": "write s3://BUCKET/PREFIX; the object store's address goes into AWS_ENDPOINT_URL",
    "TimeTooSkewed": "set the clock of this machine, or of the store",
    "HeaderMalformed|PermanentRedirect|region": "set AWS_REGION to the bucket's region",
    "[Vv]irtual.host": "set AWS_VIRTUAL_HOSTED_STYLE_REQUEST=true and AWS_ENDPOINT_URL=https://BUCKET.HOST",
    "ExpiredToken": "write a new key and session token to ~/.aws/credentials",
    "^(?!429|503).*([Qq]uota|StorageFull|Insufficient ?(Storage|Capacity)|[Ss]torage cap exceeded)": STORE_FULL_HINT,
    "[Qq]uota|cap exceeded": "raise the limit on requests or downloads at the object store",
    "InvalidObjectState": "restore the archived objects, and remove the lifecycle rule that archives them",
    "Object Lock": "use a bucket without Object Lock",
    "CaUsedAsEndEntity": "give the store a certificate with CA:FALSE, and name it or its authority in AWS_CA_BUNDLE",
    "InvalidCertificate": "the store's certificate must be valid now and have its host in subjectAltName; name your own"
    " authority's in AWS_CA_BUNDLE, and start the node again when that file has changed",
    "InvalidMessage": "if the store has no TLS, begin AWS_ENDPOINT_URL with http://",
    "^413": "let the proxy in front of the store pass requests of 9 MB (nginx: client_max_body_size)",
    "SignatureDoesNotMatch|Invalid signature": "look at AWS_SECRET_ACCESS_KEY; a proxy must pass on the Host header",
    "^40[13]": "look at AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and what that key may do",
}


class NoObject(ObjectStoreError):
    """A 404, which a store without its disks, or a gateway without its store, answers too."""


@dataclass(frozen=True)
class ObjectClient:
    """`objects` is the store below the bucket's prefix, `url` its address. Every method blocks, and raises
    Unreachable."""

    objects: Objects
    url: str

    def put(self, path: str, content: bytes) -> None:
        """In one request, so that a repeated one writes the same object. Returns when the store shows the object."""
        with self._mapping_errors(NOT_WRITTEN):
            self.objects.put(path, content, use_multipart=False)
        if self.size_of(path) != len(content):
            raise self.failure(NOT_WRITTEN, "it confirms an object that it does not have")

    def size_of(self, path: str) -> int | None:
        """None after a 404."""
        with contextlib.suppress(NoObject), self._mapping_errors("does not say what it has"):
            return self.objects.head(path)["size"]
        return None

    def get(self, path: str) -> memoryview:
        with self._mapping_errors(NOT_READ):
            return memoryview(self.objects.get(path).bytes())

    def get_ranges(self, path: str, ranges: Sequence[tuple[int, int]]) -> list[memoryview]:
        """What the store answers, which may be shorter."""
        starts, ends = zip(*ranges, strict=True)
        with self._mapping_errors(NOT_READ):
            try:
                parts = self.objects.get_ranges(path, starts=starts, ends=ends, coalesce=0)
                return [memoryview(part) for part in parts]
            except GenericError as error:
                if "status code: 416" in str(error):  # the object ends before a range begins
                    return []
                if "non-partial" not in str(error):
                    raise
        whole = self.get(path)  # this server gives objects as a whole
        return [whole[first:last] for first, last in ranges]

    def delete(self, path: str) -> None:
        """May be repeated."""
        with contextlib.suppress(NoObject), self._mapping_errors(NOT_DELETED):
            self.objects.delete(path)

    def sizes(self, folder: str) -> dict[str, int]:
        """The listing of a folder, by path. It may be outdated, or lack names."""
        sizes: dict[str, int] = {}
        with self._mapping_errors("cannot be listed"):
            for page in self.objects.list(folder, chunk_size=NAMES_AT_ONCE):
                if all(found["path"] in sizes for found in page):
                    raise OSError("its listing repeats itself")
                sizes |= {found["path"]: found["size"] for found in page}
        return sizes

    def failure(self, what: str, cause: str, kind: type[ObjectStoreError] = ObjectStoreError) -> ObjectStoreError:
        hint = next((hint for words, hint in HINTS.items() if re.search(words, cause)), SERVERS_HINT)
        error = kind(f"the object store of {self.url} {what}: {cause}", hint)
        error.what, error.cause = what, cause
        return error.local()

    @contextlib.contextmanager
    def _mapping_errors(self, what: str) -> Iterator[None]:
        try:
            yield
        except (BaseError, OSError) as error:
            cause = _cause(str(error))
            is_missing = isinstance(error, FileNotFoundError) and "NoSuchBucket" not in cause
            raise self.failure(what, cause, NoObject if is_missing else ObjectStoreError) from error


def _cause(text: str) -> str:
    """The library's text is long: the store's status, code and message say enough."""
    status = re.search(r"status code: (\d+ [A-Za-z ]+)", text)
    if not status:
        known = re.search("CaUsedAsEndEntity", text) or re.search("InvalidCertificate|InvalidMessage|TimedOut", text)
        detail = known or re.search('(?<=message: ").+(?=")', text)
        return text.partition("\n")[0].rpartition(" - ")[2] + (f" ({detail[0]})" if detail else "")
    code = re.search(r"<Code>(\w+)</Code>", text)
    message = re.search(r"<Message>([ -;=-~]{1,200})", text)  # printable ASCII up to the next tag
    return status[1].strip() + (f" ({code[1]})" if code else "") + (f": {message[1]}" if message else "")
