"""Moving files to the trash of a mount, as file managers do it."""

import os
import shutil
import stat
import tempfile
from functools import partial
from pathlib import Path

import pytest
from served_mount import away, run, serving

USER = 1000


@pytest.fixture
def need_gio() -> None:
    if shutil.which("gio") is None:
        if os.environ.get("CI") == "true":
            pytest.fail("CI must have gio (libglib2.0-bin)")
        pytest.skip("gio is not installed")


async def gio_trash(*paths: Path) -> None:
    """As somebody who is not root."""
    await run("setpriv", "--reuid", USER, "--regid", USER, "--clear-groups", "env", "HOME=/", "gio", "trash", *paths)


async def test_what_goes_to_the_trash_comes_back_in_every_datastore(need_fuse: None, need_gio: None) -> None:
    def prepare(library: Path) -> list[Path]:
        for store in ("media", "backups"):
            os.chown(library / store, USER, USER)
            (library / store / "note").write_text(store)
        (library / "media" / "folder" / "deep").mkdir(parents=True)
        (library / "media" / "folder" / "deep" / "film").write_text("film")
        for path in (library / "media").rglob("folder*"):
            os.chown(path, USER, USER)
        return [library / "media" / "note", library / "backups" / "note", library / "media" / "folder"]

    def check(library: Path) -> None:
        trash = library / f".Trash-{USER}"
        assert trash.name not in os.listdir(library)
        assert os.listxattr(trash) == []
        assert (trash.stat().st_uid, stat.S_IMODE(trash.stat().st_mode)) == (USER, 0o700)
        assert sorted(os.listdir(trash / "files")) == ["folder", "note", "note.2"]
        assert sorted(os.listdir(trash / "info")) == ["folder.trashinfo", "note.2.trashinfo", "note.trashinfo"]
        assert "Path=backups/note\n" in (trash / "info" / "note.2.trashinfo").read_text()
        assert os.listdir(next(library.glob("backups/.Trash-*/info"))) == ["note.2.trashinfo"]
        assert sorted(os.listdir(next(library.glob("media/.Trash-*/info")))) == ["folder.trashinfo", "note.trashinfo"]
        assert (trash / "files" / "note.2").read_text() == "backups"
        assert (trash / "files" / "folder" / "deep" / "film").read_text() == "film"
        os.rename(trash / "files" / "note.2", library / "backups" / "note")
        os.unlink(trash / "info" / "note.2.trashinfo")
        shutil.rmtree(trash / "files" / "folder")
        assert os.listdir(trash / "files") == ["note"]
        assert (library / "backups" / "note").read_text() == "backups"

    with tempfile.TemporaryDirectory() as folder:  # not in pytest's, which only root enters
        os.chmod(folder, 0o755)
        async with serving(Path(folder), "--uvloop", "--allow-other"):
            library = Path(folder) / "mount"
            await gio_trash(*await away(prepare, library))
            await away(check, library)


def names_in_datastores(library: Path) -> list[str]:
    """Files in the trash folders that other homes get, as DataStore/part/name."""
    found = (path.relative_to(library).parts for path in library.glob("*/.Trash-*/**/*") if path.is_file())
    return sorted("/".join([store, *rest]) for store, _, *rest in found)


@pytest.mark.parametrize("order", ["note first", "note by rename", "content last", "replaced last"])
async def test_a_note_lies_in_the_datastore_of_its_file_alone(need_fuse: None, tmp_path: Path, order: str) -> None:
    """It names the file's path. The orders are those of trash-cli and KDE, GLib, Qt 5, and older GLib."""
    library, text = tmp_path / "mount", "[Trash Info]\nPath=backups/a%20b/secret\nDeletionDate="
    trash = library / ".Trash-0"
    note, temporary = trash / "info" / "secret.trashinfo", trash / "info" / "secret.trashinfo.X1Y2Z3"

    def by_rename() -> None:
        temporary.write_text(text)
        temporary.rename(note)

    def work() -> None:
        (library / "backups" / "a b").mkdir()
        (library / "backups" / "a b" / "secret").write_text("secret")
        with open(note, "x") as file:
            if order == "note first":
                print(text, file=file, flush=True)
            elif order == "note by rename":
                by_rename()
            assert os.listdir(trash / "info") == [note.name]
            assert names_in_datastores(library) == []
            with pytest.raises(FileExistsError):
                note.touch(exist_ok=False)
            os.rename(library / "backups" / "a b" / "secret", trash / "files" / "secret")
            if order == "content last":
                file.write(text)
        if order == "replaced last":
            by_rename()
        assert note.read_text().startswith(text)
        assert note.stat().st_size == len(note.read_bytes())
        assert names_in_datastores(library) == ["backups/files/secret", "backups/info/secret.trashinfo"]
        assert list(library.glob("media/.Trash-*")) == []

    async with serving(tmp_path, "--uvloop"):
        await away(work)


async def test_a_note_that_follows_its_file_is_stored_beside_it(need_fuse: None, tmp_path: Path) -> None:
    """As calibre writes it."""
    library, trash = tmp_path / "mount", tmp_path / "mount" / ".Trash-0"

    def work() -> None:
        for store in ("media", "backups"):
            (library / store / "book").write_text(store)
            os.rename(library / store / "book", trash / "files" / store)
            (trash / "info" / f"{store}.trashinfo").write_text("[Trash Info]")
            assert {f"{store}/files/{store}", f"{store}/info/{store}.trashinfo"} <= set(names_in_datastores(library))
        (library / "media" / "orphan").touch()
        os.rename(library / "media" / "orphan", trash / "files" / "orphan")
        (trash / "info" / "media.trashinfo").unlink()
        before = names_in_datastores(library)
        (trash / "info" / "orphan.trashinfo").touch(exist_ok=False)
        (trash / "info" / "media.trashinfo").write_text("Path=backups/media")
        assert names_in_datastores(library) == before, "notes that come first may be about another DataStore's file"

    async with serving(tmp_path, "--uvloop"):
        await away(work)


async def test_emptying_the_trash_as_gnome_and_kde_do(need_fuse: None, tmp_path: Path) -> None:
    library, trash = tmp_path / "mount", tmp_path / "mount" / ".Trash-0"

    def work() -> None:
        for store in ("media", "backups"):
            (library / store / "old").write_text(store)
            (trash / "info" / f"{store}.trashinfo").write_text("[Trash Info]")
            os.rename(library / store / "old", trash / "files" / store)
            (trash / "directorysizes.aBcDeF").write_text(f"4096 1 {store}")
            os.rename(trash / "directorysizes.aBcDeF", trash / "directorysizes")
            assert (trash / "directorysizes").read_text() == f"4096 1 {store}"
            os.rename(trash / "files" / store, trash / "expunged" / store)
            os.unlink(trash / "info" / f"{store}.trashinfo")
        assert names_in_datastores(library) == ["backups/expunged/backups", "media/expunged/media"]
        (trash / "info" / "given up.trashinfo").touch()
        for path in (*trash.glob("*/*"), trash / "directorysizes"):
            path.unlink()
        assert [path for path in trash.rglob("*") if not path.is_dir()] == []

    async with serving(tmp_path, "--uvloop"):
        await away(work)


async def test_nothing_is_copied_into_the_trash(need_fuse: None, tmp_path: Path) -> None:
    """trash-cli copies what it cannot rename, such as a whole DataStore; the copy would lie in another one."""
    library, trash = tmp_path / "mount", tmp_path / "mount" / ".Trash-0"

    def work() -> None:
        (library / "backups" / "secret").write_text("secret")
        for name in ("", "files", "info"):
            os.chmod(trash / name, 0o700)
        with pytest.raises(PermissionError):
            os.chmod(trash, 0o777)
        with pytest.raises(shutil.Error):
            shutil.move(library / "backups", trash / "files" / "backups")
        with open(trash / "files" / "reserved", "xb", buffering=0) as file, pytest.raises(OSError, match="descriptor"):
            file.write(b"secret")
        with pytest.raises(PermissionError):
            (trash / "files" / "reserved").write_text("secret")
        with pytest.raises(PermissionError):
            shutil.copy(library / "backups" / "secret", trash / "files")
        assert os.listdir(library / "backups") == ["secret"]
        assert list(library.glob("*/.Trash-*")) == []

    async with serving(tmp_path, "--uvloop"):
        await away(work)


async def test_a_name_is_reserved_and_then_replaced(need_fuse: None, tmp_path: Path) -> None:
    """As Rust's crate `trash` does. A file without a note in another DataStore attracts no note of its name."""
    library, trash = tmp_path / "mount", tmp_path / "mount" / ".Trash-0"

    def work() -> None:
        for name, make in (("file", partial(Path.touch, exist_ok=False)), ("folder", Path.mkdir)):
            make(library / "backups" / name)
            (trash / "info" / f"{name}.trashinfo").write_text("[Trash Info]")
            make(trash / "files" / name)
            os.rename(library / "backups" / name, trash / "files" / name)
        assert sorted(os.listdir(trash / "files")) == ["file", "folder"]
        (trash / "info" / "file.trashinfo").unlink()
        (library / "media" / "file").touch()
        (trash / "info" / "file.trashinfo").write_text("Path=media/file")
        with pytest.raises(OSError, match="cross-device"):
            os.rename(library / "media" / "file", trash / "files" / "file")
        assert names_in_datastores(library) == ["backups/files/file", "backups/info/folder.trashinfo"]

    async with serving(tmp_path, "--uvloop"):
        await away(work)
