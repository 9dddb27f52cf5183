"""A home: the folder where one component keeps everything, and the lock that gives its feeds a single writer."""

import contextlib
import errno
import json
import os
import re
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cryptography import x509
from google.protobuf.json_format import MessageToDict, ParseDict, ParseError

from collective.catalog import Catalog, FolderHeadKeeper, Reader, set_temporary_folder, upgrade_database
from collective.core.clock import Clock
from collective.core.disk_errors import disk_error
from collective.core.errors import Misconfigured
from collective.core.file_lookup import exists, is_dir, is_file, list_folder, read_text
from collective.core.observe import SILENT, Observer
from collective.core.whole_files import load_state, replace_file, sync_folder
from collective.daemon.home_folder import (
    ADDITIONS,
    EMBEDDED_NODE,
    LAST_FILE,
    HomeFolder,
    bucket_of,
    is_folder,
    storage_place,
)
from collective.daemon.write_behind import HOME_WRITES
from collective.health.history import HealthHistory
from collective.identity import Credentials, ensure_private_directory, load_certificate
from collective.net.paths.choice import PathRules
from collective.net.port_mapping.gateways import Gateway
from collective.wire import feed_pb2
lazy from collective.admission import HomeKeys
lazy from collective.daemon.config import CoordinatorConfig, load_coordinator_config  # a quarter of a command's start
lazy from collective.daemon.config_notify import MediaServerConfig
lazy from collective.daemon.own_disks import (  # not needed by commands that only read
    has_other_owner,
    is_mounted,
    noted_disk,
)
lazy from collective.identity.trust import certified_key_hash
lazy from collective.transfer.replicas.placement import choose_hosts  # not needed by commands that only read

_IN_UNFINISHED = re.compile(r"identity|heads|catalog\.db(-wal|-shm)?|config\.json|additions\.json|\..+\.new")
_IN_HEADS = re.compile(r"[0-9a-f]{64}|here|place|recovered|contacts|\..+\.new")


@dataclass(frozen=True)
class Home(HomeFolder):
    """A home and the files in it."""

    config_file: Path | None = None

    @property
    def config_path(self) -> Path:
        return self.config_file or self.path / "config.json"

    def config(self) -> CoordinatorConfig:
        """The settings in force. Raises: Misconfigured."""
        return load_coordinator_config(self.config_path)

    def path_rules(self) -> PathRules:
        """How addresses of other members are chosen: by the default rules, unless a valid configuration has others."""
        with contextlib.suppress(Misconfigured):
            for config in self._configs_with(b"prefer_local", b"fallback_enabled"):
                return config.network.path_rules()
        return PathRules()

    def trusted_domains(self) -> Sequence[str]:
        """The members that this home deals with; empty for all. Raises: Misconfigured."""
        lists = (config.federation.trusted_domains for config in self._configs_with(b'"trusted_domains"'))
        return next(filter(None, lists), ())

    def media_servers(self) -> Sequence[MediaServerConfig]:
        """The servers that mounts notify of changes. Raises: Misconfigured."""
        return next((config.notify for config in self._configs_with(b'"notify"') if config.notify), ())

    def note_config_file(self) -> None:
        """Have mounts and commands follow the coordinator's `--config`, or its start without one."""
        with contextlib.suppress(OSError):  # it starts on a full disk too
            if self.config_file:
                replace_file(self.path / "config-file", bytes(self.config_file.absolute()))
            else:
                (self.path / "config-file").unlink()

    def _configs_with(self, *keys: bytes) -> Iterator[CoordinatorConfig]:
        """The settings of this process's `--config` file, or else of the coordinator's and then of config.json. Files
        that mention none of the keys are skipped: loading one takes a quarter of a command's start."""
        noted = ""
        with _reading(note := self.path / "config-file"), contextlib.suppress(PermissionError):
            noted = "" if self.config_file else read_text(note)
        for path in [Path(noted), self.config_path] if noted else [self.config_path]:
            with _reading(path), contextlib.suppress(PermissionError, FileNotFoundError):
                if is_file(path) and any(key in path.read_bytes() for key in keys):  # a pipe is read only once
                    yield Home(self.path, path).config()

    def storage_path(self, named: str = "") -> str:
        """Where the coordinator's own node keeps its chunks: a folder or a bucket."""
        return storage_place(named or self.config().coordinator.storage_path, self.path / "storage")

    def last_storage_path(self) -> str:
        """The same for commands, which see neither the options nor the environment of the coordinator."""
        configured = self.storage_path()
        if bucket_of(configured)[0] or is_mounted(self, EMBEDDED_NODE, Path(configured)):
            return configured
        return noted_disk(self, EMBEDDED_NODE) or configured

    def check_unused(self, *, recovering: bool = False) -> None:
        """Also raises Misconfigured for prepared settings that are wrong, before a code is used up."""
        super().check_unused(recovering=recovering)
        self.config()
        self._refuse_users_folders()

    @contextlib.contextmanager
    def being_made(self, *, recovering: bool = False) -> Iterator[Home]:
        """Yield a temporary home inside this one, and move it into place when the block succeeds. Until then this
        folder is no home.

        The remains of an interrupted attempt are deleted; the keys that `join --request` left here are copied. Raises:
        Misconfigured as `check_unused` does, Full.
        """
        self.check_unused(recovering=recovering)  # before the lock, which its running coordinator holds
        ensure_private_directory(self.path)
        with self.locked():
            self.check_unused(recovering=recovering)
            unfinished = Home(self.unfinished)
            if unfinished.is_made:
                self._roll_back()  # if it fails, its list stays for the next attempt
            try:
                shutil.rmtree(unfinished.path, ignore_errors=True)
                ensure_private_directory(unfinished.path)
                ensure_private_directory(unfinished.identity)
                for path in filter(is_file, list_folder(self.identity)):
                    replace_file(unfinished.identity / path.name, path.read_bytes(), path.stat().st_mode & 0o777)
                yield unfinished
                self._note_additions()
                _sync_tree(unfinished.path)
            except BaseException as error:
                shutil.rmtree(unfinished.path, ignore_errors=True)
                if isinstance(error, OSError):
                    raise disk_error(error, f"the home {self.path} cannot be made") from error
                raise
            self._move_into_place(unfinished)

    def _refuse_users_folders(self) -> None:
        """Raises: Misconfigured if a folder that a new home replaces has files, and none of them is a home's."""
        for folder, own in (self.unfinished, _IN_UNFINISHED), (self.heads, _IN_HEADS):
            names = [path.name for path in list_folder(folder)]
            if names and not any(map(own.fullmatch, names)):
                raise Misconfigured(
                    f"{folder} has files that a new home would delete", "move that folder away, and repeat the command"
                )

    def _note_additions(self) -> None:
        """List the files that `_move_into_place` adds to this folder, with their times of modification."""
        files = {path.relative_to(self.unfinished): path for path in _tree(self.unfinished) if is_file(path)}
        added = {str(name): path.stat().st_mtime_ns for name, path in files.items() if not exists(self.path / name)}
        added.pop("identity/member-ca.key", None)  # a later request to join may have it admitted
        replace_file(self.unfinished / ADDITIONS, json.dumps(added).encode())

    def _roll_back(self) -> None:
        """Delete what an interrupted `_move_into_place` added, unless it has changed since: the next home would take
        another federation's root key, settings or database for its own."""
        for name, modified_ns in json.loads(read_text(self.unfinished / ADDITIONS) or "{}").items():
            if exists(path := self.path / name) and path.stat().st_mtime_ns == modified_ns:
                path.unlink()

    def _move_into_place(self, unfinished: Home) -> None:
        """Move the files into this folder. `LAST_FILE`, which makes it a home, comes last, after the rest is synced."""
        ensure_private_directory(self.identity)
        shutil.rmtree(self.heads, ignore_errors=True)
        for path in unfinished.path.iterdir():
            if path != unfinished.identity and path.name != ADDITIONS:
                _sync_tree(path.replace(self.path / path.name))  # mergerfs does not pass on the sync of a folder
        for path in sorted(unfinished.identity.iterdir(), key=lambda path: path.name == LAST_FILE):
            if path.name == LAST_FILE:
                sync_folder(self.identity)
                sync_folder(self.path)
            _sync_tree(path.replace(self.identity / path.name))
        sync_folder(self.identity)
        shutil.rmtree(unfinished.path)
        for folder in (self.path, *self.path.resolve().parents):  # they may be new too
            with contextlib.suppress(OSError):  # a read-only root
                sync_folder(folder)

    def head_folders(self, storage_path: str = "") -> tuple[list[Path], Callable[[], bool]]:
        """The folders in which this machine keeps the signed heads (in the home and on its node's disk), and a check
        whether that disk is mounted. A home that remembers no disk may be on a new machine, and needs the heads on
        whichever disk it gets, unless that belongs to another home."""
        member_ca = self.identity / "member-ca.crt"
        storage, remembered = storage_path or self.last_storage_path(), self.path / f"{EMBEDDED_NODE}.disk"
        folders = [self.heads, Path(storage, "heads")] if is_folder(storage) else [self.heads]
        is_new_disk = len(folders) > 1 and not exists(remembered) and exists(member_ca)
        if is_new_disk and has_other_owner(Path(storage), certified_key_hash(load_certificate(member_ca))):
            folders = [self.heads]
        return folders, lambda: not exists(remembered) or is_mounted(self, EMBEDDED_NODE, Path(storage))

    def reading(self) -> contextlib.closing[Reader]:
        """This home's catalogue, read-only, for a `with` block. Raises: Misconfigured when there is no home."""
        self.check()
        own_domain = Credentials.load(self.identity, "client").identity.member_domain
        return contextlib.closing(Reader.open(self.database, own_domain))

    def known_domains(self) -> set[str]:
        """The member domains that this home knows; whatever else follows an @ is part of a name."""
        with self.reading() as reader:
            return {member.domain for member in reader.members()}

    def catalog_opener(
        self, clock: Clock, observer: Observer = SILENT, heads: FolderHeadKeeper | None = None
    ) -> Callable[[HomeKeys, x509.Certificate], Catalog]:
        """How this home's catalogue is opened for writing; the lock must be held."""
        trusted = self.trusted_domains()

        def choose(store_id: bytes, replicas: int, others: Sequence[str]) -> list[str]:
            return choose_hosts(store_id, replicas, [one for one in others if not trusted or one in trusted])

        def open_catalog(home_keys: HomeKeys, root: x509.Certificate) -> Catalog:
            set_temporary_folder(self.path)
            upgrade_database(self.database, observer)
            return Catalog(
                self.database,
                federation_domain=home_keys.coordinator.identity.federation_domain,
                root_certificate=root,
                own=home_keys.keys,
                heads=heads or FolderHeadKeeper(*self.head_folders()),
                clock=clock,
                observer=observer,
                choose_hosts=choose,
            )

        return open_catalog

    # ------------------------------------------------------------ recovery

    def note_lost_machine(self, key_hashes: Iterable[bytes]) -> None:
        """Keep the keys of the machine whose place this one takes, until they are revoked."""
        replace_file(self.path / "lost-machine", "".join(f"{key.hex()}\n" for key in key_hashes).encode())

    def lost_machine_keys(self) -> list[bytes]:
        """The keys that are still to be revoked, as `Revocation` names them."""
        try:
            return [bytes.fromhex(line) for line in (self.path / "lost-machine").read_text().split()]
        except FileNotFoundError, ValueError:
            return []

    def forget_lost_machine(self) -> None:
        (self.path / "lost-machine").unlink(missing_ok=True)

    def note_words_checked(self, now: float) -> None:
        """The owner has typed the recovery words, and they opened the key backup. `now` in seconds since 1970."""
        with contextlib.suppress(OSError):  # it only postpones a reminder, and new words are in force by now
            replace_file(self.path / "words-checked", f"{now:.3f}\n".encode())

    def words_checked(self) -> float | None:
        """When that was last."""
        return load_state(self.path / "words-checked", float)

    # ------------------------------------------------------------ left

    def note_left(self) -> None:
        """Record durably that this home left the federation, so that an automatic restart does not undo it."""
        replace_file(self.path / "left", b"", 0o600)

    def come_back(self) -> None:
        (self.path / "left").unlink(missing_ok=True)

    # ------------------------------------------------------------ draining

    def note_draining(self, nodes: Sequence[str]) -> None:
        """What `NodeDrain` resumes at the next start. Raises: Full, Misconfigured."""
        try:
            replace_file(self.path / "draining", "".join(f"{node}\n" for node in nodes).encode(), 0o600)
        except OSError as error:
            raise disk_error(error, f"{self.path / 'draining'} cannot be written") from error

    def draining(self) -> list[str]:
        """Raises: Misconfigured."""
        with _reading(path := self.path / "draining"):
            return read_text(path).split()

    def drain_stamp(self) -> object:
        """A value that changes with `draining`, at the cost of one stat(2)."""
        try:
            status = os.stat(self.path / "draining")
        except OSError:
            return None
        return status.st_ino, status.st_mtime_ns

    # ------------------------------------------------------------ listening.json

    def note_listening(self, endpoint: feed_pb2.Endpoint) -> None:
        """Record where programs of this machine reach the coordinator, whatever it advertises. Written only if changed,
        so that the coordinator starts on a full disk too."""
        if self.listening() != [endpoint]:
            replace_file(self.listening_file, json.dumps(MessageToDict(endpoint)).encode() + b"\n")

    def listening(self) -> list[feed_pb2.Endpoint]:
        """Where the coordinator listens, or listened last; empty when it never did, or that cannot be read now."""
        try:
            return load_state(self.listening_file, lambda noted: [ParseDict(noted, feed_pb2.Endpoint())]) or []
        except ParseError:  # a broken one is written anew when it next starts
            return []

    # ------------------------------------------------------------ router-ports.json, external-ports.json

    def lasting_ports(self) -> dict[Gateway, dict[int, int]]:
        """Ports that a router keeps open until they are withdrawn, internal -> external. A broken file names none."""

        def parse(rows: Any) -> dict[Gateway, dict[int, int]]:
            return {
                Gateway(row["router"], row["own"]): {int(inner): int(outer) for inner, outer in row["ports"].items()}
                for row in rows
            }

        return load_state(self.path / "router-ports.json", parse) or {}

    def save_lasting_ports(self, ports: Mapping[Gateway, Mapping[int, int]]) -> None:
        """Replace the list. If the disk is full it is not saved, and the next start does not close these ports."""
        rows = [{"router": at.address, "own": at.own_address, "ports": opened} for at, opened in ports.items()]
        with contextlib.suppress(OSError):
            replace_file(self.path / "router-ports.json", json.dumps(rows).encode() + b"\n")

    def external_ports(self) -> dict[str, dict[int, int]]:
        """By router, the ports that other members know, internal -> external. A broken file names none."""

        def parse(routers: Any) -> dict[str, dict[int, int]]:
            return {
                router: {int(inner): outer for inner, outer in ports.items() if outer in range(1, 1 << 16)}
                for router, ports in routers.items()
            }

        return load_state(self.path / "external-ports.json", parse) or {}

    def save_external_ports(self, ports: Mapping[str, Mapping[int, int]]) -> None:
        """Replace them. If the disk is full, the next start asks for those that were saved last."""
        with contextlib.suppress(OSError):
            replace_file(self.path / "external-ports.json", json.dumps(ports).encode() + b"\n")

    # ------------------------------------------------------------ health.json

    def health_history(self) -> HealthHistory:
        """The saved history; an empty one if the file is missing or broken."""
        return load_state(self.path / "health.json", HealthHistory.read) or HealthHistory()

    def save_health(self, history: HealthHistory) -> None:
        """Replace it. Not synced: after a crash of the machine an older one serves."""
        content = json.dumps(history.to_document()).encode() + b"\n"
        HOME_WRITES.write(lambda: replace_file(self.path / "health.json", content, synced=False))

    # ------------------------------------------------------------ gossip.state

    def saved_gossip(self) -> bytes:
        """What an earlier run's gossip kept, b"" when there is nothing that can be read."""
        try:
            return (self.path / "gossip.state").read_bytes()
        except OSError:
            return b""

    def save_gossip(self, state: bytes) -> None:
        """Replace it. Not synced: an older one, after a crash or on a full disk, costs one round of questions."""
        with contextlib.suppress(OSError):
            HOME_WRITES.write(lambda: replace_file(self.path / "gossip.state", state, synced=False))

    # ------------------------------------------------------------ peers.json

    def saved_peers(self) -> dict[str, list[feed_pb2.Endpoint]]:
        """Endpoints learned earlier; none if the file has a bad sector. Raises: Misconfigured when it is broken."""
        try:
            # earlier releases do not sync it, so a power failure may have left nothing, or zeros
            document = json.loads((self.path / "peers.json").read_text().strip("\0") or "{}")
            return {
                domain: [ParseDict(endpoint, feed_pb2.Endpoint(), ignore_unknown_fields=True) for endpoint in endpoints]
                for domain, endpoints in document.items()
            }
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.EIO):
                raise
            return {}
        except (ValueError, AttributeError, TypeError, ParseError) as error:
            raise Misconfigured(
                f"{self.path}/peers.json is broken: {error}", "delete it; peers are met again"
            ) from error

    def peers_saved_since(self) -> Callable[[], dict[str, list[feed_pb2.Endpoint]] | None]:
        """A function for polling: it returns the saved peers if their file was replaced since its last call, else None.

        It raises nothing: the caller keeps what it knew until the file can be read, or is written again.
        """
        seen = self._peers_stamp()

        def look() -> dict[str, list[feed_pb2.Endpoint]] | None:
            nonlocal seen
            stamp = self._peers_stamp()
            if stamp in (seen, None):
                return None
            try:
                if not (saved := self.saved_peers()):  # perhaps a read that failed
                    return None
            except OSError:
                return None
            except Misconfigured:
                saved = None
            seen = stamp
            return saved

        return look

    def _peers_stamp(self) -> tuple[int, int] | None:
        """Another one each time the file is replaced."""
        try:
            found = (self.path / "peers.json").stat()
        except OSError:
            return None
        return found.st_ino, found.st_mtime_ns

    def save_peers(self, saved: Mapping[str, Iterable[feed_pb2.Endpoint]]) -> None:
        """Durable: the address at which this home joined may be the only one that it knows."""
        document = {domain: [MessageToDict(endpoint) for endpoint in ends] for domain, ends in saved.items()}
        replace_file(self.path / "peers.json", json.dumps(document, indent=2).encode() + b"\n")


@contextlib.contextmanager
def _reading(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise disk_error(error, f"{path} cannot be read") from error


def _tree(top: Path) -> Iterator[Path]:
    """All below a path, then the path itself. Raises: OSError."""
    for path in list_folder(top):
        yield from _tree(path)
    yield top


def _sync_tree(top: Path) -> None:
    """File by file: `os.sync` would wait for every disk of the machine, also for one that hangs. Raises: OSError."""
    for path in _tree(top):
        if is_file(path):
            with path.open("rb") as file:
                os.fsync(file.fileno())
        elif is_dir(path):
            sync_folder(path)
