"""The settings of an object store, from variables and from the files of `aws configure`."""

from contextlib import closing
from pathlib import Path

import pytest

from collective.chunks.disk import MARKER
from collective.chunks.object_index import INDEX_FILE, ObjectIndex
from collective.core.errors import Misconfigured
from collective.daemon.home_folder import HomeFolder
from collective.daemon.node import refuse_other_backend
from collective.daemon.object_stores import s3_settings
from collective.daemon.own_disks import note_disk

KEY = {"AWS_ACCESS_KEY_ID": "variable", "AWS_SECRET_ACCESS_KEY": "variable"}
TOKEN = {"AWS_SESSION_TOKEN": "variable"}


@pytest.mark.parametrize(
    ("variables", "key", "token"),
    [({}, "file", "file"), (KEY, "variable", None), (KEY | TOKEN, "variable", "variable"), (TOKEN, "file", "file")],
)
def test_a_session_token_comes_from_where_its_key_does(
    tmp_path: Path, variables: dict[str, str], key: str, token: str | None
) -> None:
    file = tmp_path / "credentials"
    file.write_text("[default]\naws_access_key_id=file\naws_secret_access_key=file\naws_session_token=file\n")
    files = {"AWS_SHARED_CREDENTIALS_FILE": str(file), "AWS_CONFIG_FILE": str(tmp_path / "config")}
    settings = s3_settings(files | variables)
    assert (settings["access_key_id"], settings.get("session_token")) == (key, token)


def test_a_malformed_setting_is_named(tmp_path: Path) -> None:
    """Space around a value, as from a file with Windows line ends, does not count."""
    variables = KEY | {"AWS_SHARED_CREDENTIALS_FILE": str(tmp_path / "none"), "AWS_CONFIG_FILE": str(tmp_path / "none")}
    assert s3_settings(variables | {"AWS_ENDPOINT_URL": "http://[::1]:8333\r"})["endpoint"] == "http://[::1]:8333"
    with pytest.raises(Misconfigured, match="endpoint is malformed"):
        s3_settings(variables | {"AWS_ENDPOINT_URL": "127.0.0.1:8333"})


@pytest.mark.parametrize("text", ["aws_secret_access_key=hunter2\n", "[default]\naws_secret_access_key hunter2\n"])
def test_a_malformed_file_is_not_quoted(tmp_path: Path, text: str) -> None:
    """The message goes to the log and to `status`."""
    (file := tmp_path / "credentials").write_text(text)
    with pytest.raises(Misconfigured, match="credentials cannot be read") as raised:
        s3_settings({"AWS_SHARED_CREDENTIALS_FILE": str(file), "AWS_CONFIG_FILE": str(tmp_path / "none")})
    assert "hunter2" not in str(raised.value)


def test_a_node_does_not_change_between_disk_and_bucket_by_mistake(tmp_path: Path) -> None:
    home, disk_note, index = HomeFolder(tmp_path), tmp_path / "node-01.disk", tmp_path / "node-01.bucket" / INDEX_FILE
    index.parent.mkdir()
    ObjectIndex(index).close()  # as after a start with a wrong key
    refuse_other_backend(home, "node-01", "/disk")
    disk_note.touch()
    with pytest.raises(Misconfigured, match="not in s3://films"):
        refuse_other_backend(home, "node-01", "s3://films")
    with closing(ObjectIndex(index)) as taken:
        taken.begin("marker", [])
    for place in ("/disk", "s3://films"):
        refuse_other_backend(home, "node-01", place)
    disk_note.unlink()
    with pytest.raises(Misconfigured, match="in a bucket, not in /disk"):
        refuse_other_backend(home, "node-01", "/disk")


@pytest.mark.parametrize("section", ["", "services = own\n[services own]\n"])
def test_an_endpoint_for_s3_alone_is_found(tmp_path: Path, section: str) -> None:
    """Without it the requests would go to AWS. An empty AWS_PROFILE means the default."""
    (file := tmp_path / "config").write_text(f"[default]\n{section}s3 =\n  a = b\n  endpoint_url = http://[::1]:8333\n")
    variables = {"AWS_CONFIG_FILE": str(file), "AWS_SHARED_CREDENTIALS_FILE": str(tmp_path / "none"), "AWS_PROFILE": ""}
    assert s3_settings(KEY | variables)["endpoint"] == "http://[::1]:8333"


def test_a_node_may_leave_an_empty_disk_for_a_bucket(tmp_path: Path) -> None:
    home, disk = HomeFolder(tmp_path), tmp_path / "disk"
    (disk / "chunks" / "00").mkdir(parents=True)
    for file in (disk / MARKER, tmp_path / "node-01.disk"):
        file.write_text("marker")
    note_disk(home, "node-01", disk)
    refuse_other_backend(home, "node-01", "s3://films")
    (disk / "chunks" / "00" / "chunk").touch()
    with pytest.raises(Misconfigured, match="not in s3://films"):
        refuse_other_backend(home, "node-01", "s3://films")
