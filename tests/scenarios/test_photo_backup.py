"""A household's photos lie in three homes; then the household's own home burns."""

import hashlib
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from simulation.test_growth import DOMAINS, World
from support.homes import Federation, Home, wait_for
from support.terminals import recovery_words_from

from collective.wire import feed_pb2

PHOTOS, FEW_PHOTOS = 100_000, 300
PHOTO_BYTES = 9_000  # small, so that 100,000 fit; what costs is their number
IN_FOLDER = 1000
SIMULATED_PHOTOS, SIMULATED_PHOTO_BYTES = 250_000, 4_000_000  # 1 TB


def make_photos(folder: Path, count: int) -> None:
    for number in range(count):
        if number % IN_FOLDER == 0:
            (folder / f"{2000 + number // IN_FOLDER}").mkdir(parents=True)
        seed = hashlib.sha256(str(number).encode()).digest()
        content = (seed * (PHOTO_BYTES // 32 + 1))[: PHOTO_BYTES - number % 100]
        (folder / f"{2000 + number // IN_FOLDER}" / f"IMG_{number:06}.jpg").write_bytes(content)


def digest_of(folder: Path) -> tuple[int, str]:
    """How many files there are, and a hash over names and contents."""
    files = sorted(path for path in folder.rglob("*") if path.is_file())
    total = hashlib.sha256()
    for path in files:
        total.update(str(path.relative_to(folder)).encode() + hashlib.sha256(path.read_bytes()).digest())
    return len(files), total.hexdigest()


def test_photos_survive_a_fire(
    federation: Federation, tmp_path: Path, minutes: float, told: Callable[[str], None]
) -> None:
    """Copies in three homes; another member is lost for good; then twelve words bring everything back."""
    alice = federation.found("alice", storage="25TB")
    others = [federation.join(name, storage=size) for name, size in (("bob", "20TB"), ("carol", "30TB"))]
    for home in (alice, *others):
        home.start()
    federation.connected()
    alice.ok("datastore", "create", "/backups")
    count, seconds = PHOTOS if minutes > 1 else FEW_PHOTOS, minutes * 60
    make_photos(tmp_path / "photos", count)
    original = digest_of(tmp_path / "photos")

    def is_whole(home: Home) -> bool:
        return home.ok("datastore", "show", "/backups", "--json").json["below_target"] == 0

    began = time.monotonic()
    alice.ok("put", tmp_path / "photos", "/backups/", "--quiet", "--level", "two", timeout=20 * seconds + 100)
    wait_for(lambda: is_whole(alice), "three homes to have all photos", 10 * seconds + 100)
    stored = time.monotonic() - began

    words = recovery_words_from(alice.command("recovery", "setup"))
    wait_for(lambda: len(alice.status()["recovery"]["homes"]) == 2, "both friends to have alice's keys")
    alice.kill()
    federation.homes["carol"].kill()  # and never comes back
    bob = federation.homes["bob"]
    wait_for(lambda: bob.run("ping", "alice").code != 0, "bob to miss alice")
    code = bob.ok("recovery", "allow", "alice", "--json").json["recover"].split()[-1]
    again = federation.homes["alice"] = Home(tmp_path / "new machine", "alice", storage="25TB")
    began = time.monotonic()
    recovered = again.run("recover", "--code", code, *again.endpoint_option, input=" ".join(words))
    assert recovered.code == 0, recovered.err
    again.start("--without", "carol")
    wait_for(lambda: again.run("ls", "/backups/photos").code == 0, "the first names")
    early = again.run("get", "/backups/photos", tmp_path / "early")
    assert early.code == 0 or "more files" in early.err, early.err
    wait_for(lambda: again.status()["doubt"] is None, "all names", 600)
    names = time.monotonic() - began
    again.ok("get", "/backups/photos", tmp_path / "back", timeout=20 * seconds + 100)
    contents = time.monotonic() - began
    assert digest_of(tmp_path / "back") == original
    told(
        f"{count:,} photos were in three homes after {stored:.0f} s. Then alice's home burnt, and carol's disk "
        "was lost for good. On a new machine, a code from bob and twelve words brought back all names within "
        f"{names:.0f} s, and every photo, byte for byte, within {contents:.0f} s."
    )


async def test_a_terabyte_of_photos(tmp_path: Path, minutes: float, told: Callable[[str], None]) -> None:
    """Simulated among ten homes: the product places the copies and makes lost ones again; photos are entries without
    bytes. When the friend with the most copies is lost for good, what he had is sent once, and nothing else moves."""
    count = SIMULATED_PHOTOS if minutes > 1 else 3 * FEW_PHOTOS
    world = World(tmp_path / "world", count, 3, feed_pb2.BACKUP, SIMULATED_PHOTO_BYTES)
    try:
        before = world.placed()
        assert Counter(map(len, before.values())) == {3: count}
        ((lost, had),) = Counter(home for homes in before.values() for home in homes - {DOMAINS[0]}).most_common(1)
        world.gone = {lost}
        began = time.process_time()
        sent = await world.settle()
        seconds = time.process_time() - began
        assert sent == had
        assert all(before[photo] <= homes for photo, homes in world.placed().items())
        left = Counter(len({*world.own.reader.holders(world.store, photo)} - {lost, DOMAINS[0]}) for photo in before)
        assert left == {2: count}, "what a fire at the owner's would leave"
    finally:
        world.federation.close()
    told(
        f"In a simulation {count:,} photos, {count * SIMULATED_PHOTO_BYTES / 1e9:,.0f} GB, lay in three of ten homes "
        f"each. The friend with the most was lost for good: his {had:,} copies were made again elsewhere, planned in "
        f"{seconds:.0f} s of processor time, and nothing else moved. Each photo would outlive a fire in two homes."
    )
