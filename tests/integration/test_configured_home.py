"""What stands in a home's config.json happens, or is told."""

import json
from pathlib import Path

import pytest
from support.homes import Federation, wait_for


@pytest.mark.long
def test_datastores_of_the_configuration(federation: Federation, tmp_path: Path) -> None:
    """A home makes its own ones, with their permissions, and says which it leaves to others; one that cannot be made
    holds up no other."""
    alice = federation.found("alice")
    config = alice.path / "config.json"
    document = json.loads(config.read_text())
    document["federation"]["root_ca"] = str(tmp_path / "absent.crt")
    document["federation"]["member_domain"] = "bob.media.collective"
    document["datastores"] = [
        {"path": "/photos", "owner": "carol@media.collective", "strategy": "backup"},
        {"path": "/films", "permissions": [{"subject": "bob@media.collective", "rights": ["READ", "write"]}]},
        {"path": "/films/new"},
        {"path": "/diary", "cross_member": False},
        {"path": "/music/", "owner": "alice@media.collective", "replicas": 1},
    ]
    document["performance"] = {"parallel_uploads": 1, "chunk_cache_size": "10 MB", "enable_compression": True}
    config.write_text(json.dumps(document), encoding="utf-16")
    alice.start()

    def made() -> dict[str, list[str]]:
        rows = alice.ok("datastore", "list", "--json").json["datastores"]
        return {
            row["path"]: [f"{grant['subject']} {','.join(grant['rights'])}" for grant in row["grants"]] for row in rows
        }

    wait_for(lambda: "/music" in made(), "the last DataStore to be made", 10)
    assert made().keys() & {"/photos", "/films", "/music", "/diary"} == {"/films", "/music", "/diary"}
    assert made()["/films"] == ["bob@media.collective READ,WRITE"]
    assert alice.ok("datastore", "show", "/diary", "--json").json["replicas"] == 1
    log = (alice.path / "coordinator.log").read_text()
    assert "carol.media.collective is to make it" in log
    assert "federation.root_ca has no effect" in log
    assert "federation.member_domain should be alice.media.collective" in log
    assert "performance.enable_compression has no effect: chunks are stored encrypted" in log
    (tmp_path / "song").write_bytes(bytes(range(256)) * 1000)
    alice.ok("put", tmp_path / "song", "/music/song")
    alice.ok("datastore", "rename", "/music", "/songs")
    alice.stop()
    document["datastores"].append({"path": "/last"})
    document["datastores"][1] |= {"permissions": [], "cross_member": False}
    config.write_text(json.dumps(document))
    alice.start()
    wait_for(lambda: "/last" in made(), "the DataStore that is new in the configuration", 10)
    assert made().keys() & {"/music", "/songs"} == {"/songs"}, "a renamed one is not made again"
    log = (alice.path / "coordinator.log").read_text()
    assert log.count("differs from the configuration") == 1
    assert "/films exists and differs from the configuration (cross_member, permissions)" in log
