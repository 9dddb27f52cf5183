"""The plan's configuration files and variables are read word for word."""

import json
from pathlib import Path
from unittest.mock import Mock

import pytest

from collective.core.errors import Misconfigured
from collective.daemon.config import (
    CoordinatorConfig,
    config_warnings,
    load_coordinator_config,
    load_node_config,
    save_config,
)
from collective.daemon.home_folder import HomeFolder, default_home, storage_place

COORDINATOR = """
{
  "federation": {
    "domain": "media.collective",
    "member_domain": "alice.media.collective",
    "root_ca": "/collective/certs/federation/root-ca.crt",
    "enable_gossip": true,
    "gossip_interval": "30s",
    "trusted_domains": ["bob.media.collective", "carol.media.collective"]
  },
  "datastores": [
    {"path": "/media/movies", "strategy": "media", "replicas": 2, "cache_popular": true},
    {"path": "/media/shows", "strategy": "media", "replicas": 2, "cache_popular": true},
    {"path": "/backups/photos", "strategy": "backup", "replicas": 3, "cross_member": true}
  ],
  "network": {
    "endpoints": [
      {"type": "direct", "address": "alice.example.com:8001"},
      {"type": "vpn", "address": "10.0.0.1:8001"},
      {"type": "lan", "address": "192.168.1.100:8001"}
    ],
    "prefer_local": true,
    "fallback_enabled": true
  },
  "coordinator": {
    "address": "coord@alice.media.collective",
    "bootstrap_peers": ["coord@bob.media.collective", "coord@carol.media.collective"],
    "storage_capacity": "25TB"
  }
}
"""
NODE = """
{
  "node": {
    "address": "node-01@alice.media.collective",
    "coordinator": "coord@alice.media.collective",
    "storage_capacity": "20TB",
    "storage_path": "/mnt/storage",
    "labels": {"type": "spinning_disk", "bandwidth": "10gbps", "location": "homelab-rack-1"}
  },
  "performance": {
    "parallel_uploads": 10,
    "parallel_downloads": 20,
    "chunk_cache_size": "10GB",
    "enable_compression": false
  }
}
"""
DATASTORES = """
{
  "datastores": [
    {
      "path": "/media/movies",
      "owner": "alice@home.collective",
      "permissions": [
        {"subject": "*@*.collective", "rights": ["READ"]},
        {"subject": "bob@garage.collective", "rights": ["READ", "WRITE"]}
      ],
      "strategy": "media",
      "replicas": 2
    },
    {
      "path": "/backups/family-photos",
      "owner": "carol@house.collective",
      "permissions": [
        {"subject": "alice@home.collective", "rights": ["READ", "WRITE"]},
        {"subject": "bob@garage.collective", "rights": ["READ"]}
      ],
      "strategy": "backup",
      "replicas": 3
    }
  ]
}
"""


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "config.json"


def test_the_plans_coordinator_file(file: Path) -> None:
    """Every key is understood, and has an effect."""
    file.write_text(COORDINATOR)
    config = load_coordinator_config(file, {})
    assert config.federation.member_domain == "alice.media.collective"
    assert config.federation.gossip_interval == 30.0
    assert config.coordinator.storage_capacity == 25 * 10**12
    assert [store.path for store in config.datastores] == ["/media/movies", "/media/shows", "/backups/photos"]
    assert [end.type for end in config.network.endpoints] == ["direct", "vpn", "lan"]
    assert [store.cache_popular for store in config.datastores] == [True, True, False]
    assert config_warnings(config) == []


def test_the_plans_node_file(file: Path) -> None:
    """Sizes and labels come out as meant."""
    file.write_text(NODE)
    config = load_node_config(file, {})
    assert config.node.storage_capacity == 20 * 10**12
    assert config.node.labels["type"] == "spinning_disk"
    assert config.performance.chunk_cache_size == 10 * 10**9


def test_the_plans_variables(file: Path) -> None:
    """Variables override the file; DATASTORE_* add DataStores; NETWORK_ENDPOINTS is a list."""
    file.write_text(COORDINATOR)
    variables = {
        "FEDERATION_DOMAIN": "other.collective",
        "MEMBER_DOMAIN": "dave.other.collective",
        "STORAGE_CAPACITY": "30TB",
        "DATASTORE_MEDIA": "/media",
        "DATASTORE_BACKUP": "/backups",
        "GOSSIP_ENABLED": "true",
        "MDNS_ENABLED": "false",
        "NETWORK_ENDPOINTS": "direct:alice.example.com:8001,vpn:10.0.0.1:8001",
    }
    config = load_coordinator_config(file, variables)
    assert config.federation.domain == "other.collective"
    assert config.coordinator.storage_capacity == 30 * 10**12
    assert config.network.mdns is False
    assert load_coordinator_config(file, {}).network.mdns is None, "left to where the home listens"
    assert {store.path: store.strategy for store in config.datastores}["/backups"] == "backup"
    assert [end.address for end in config.network.endpoints] == ["alice.example.com:8001", "10.0.0.1:8001"]
    node = load_node_config(
        None,
        {"NODE_ADDRESS": "node-07@alice.media.collective", "STORAGE_PATH": "/mnt/d", "STORAGE_CAPACITY": "1TB"},
    )
    assert (node.node.address, node.node.storage_path) == ("node-07@alice.media.collective", "/mnt/d")


def test_the_plans_datastores(file: Path) -> None:
    """Owners and permissions are read; each home knows which DataStores are its own to make."""
    file.write_text(DATASTORES)
    movies, photos = load_coordinator_config(file, {}).datastores
    assert [(store.owner, store.strategy) for store in (movies, photos)] == [
        ("alice.home.collective", "media"),
        ("carol.house.collective", "backup"),
    ]
    assert movies.is_owned_by("alice.home.collective")
    assert not photos.is_owned_by("alice.home.collective")
    assert [(grant.subject, grant.rights) for grant in movies.permissions] == [
        ("*@*.collective", ("read",)),
        ("bob@garage.collective", ("read", "write")),
    ]


@pytest.mark.parametrize("key", ["gossip_fanout", "fanout"])
def test_how_many_peers_hear_news(file: Path, key: str) -> None:
    file.write_text(json.dumps({"federation": {key: 5}}))
    config = load_coordinator_config(file, {})
    assert config.federation.gossip_fanout == 5
    save_config(file, config)
    assert load_coordinator_config(file, {}) == config


@pytest.mark.parametrize("owner", ["", "alice", "Alice@media.collective", " alice.media.collective "])
def test_ways_to_name_an_owner(file: Path, owner: str) -> None:
    file.write_text(json.dumps({"datastores": [{"path": "/a", "owner": owner}]}))
    (store,) = load_coordinator_config(file, {}).datastores
    assert store.is_owned_by("alice.media.collective")
    assert store.is_owned_by("bob.media.collective") == (not owner)


def test_values_as_people_type_them(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Spaces, capitals, a missing port and `~` mean what was meant; null is a key that is not set."""
    monkeypatch.setenv("HOME", "/home/ann")
    file.write_text("""{
        "federation": {"gossip_interval": "30 s", "domain": " Media.Collective "},
        "network": {"endpoints": [
            {"type": "LAN", "address": " 192.168.1.10:8001"}, {"type": "vpn", "address": "10.0.0.1"},
            {"type": "direct", "address": "home.example.org:443", "lane": "444"}, "lan:[fd00::1]:8001"
        ]},
        "datastores": [{"path": "/media/movies/", "strategy": "Media", "replicas": null}],
        "coordinator": {"storage_path": "~/disk", "storage_capacity": "25 tb", "listen": "0.0.0.0"}
    }""")
    config = load_coordinator_config(file, {})
    assert (config.federation.gossip_interval, config.federation.domain) == (30.0, "media.collective")
    assert [(end.type, end.address, end.lane) for end in config.network.endpoints] == [
        ("lan", "192.168.1.10:8001", "192.168.1.10:8001"),
        ("vpn", "10.0.0.1:8001", "10.0.0.1:8001"),
        ("direct", "home.example.org:443", "home.example.org:444"),
        ("lan", "[fd00::1]:8001", "[fd00::1]:8001"),
    ]
    assert (config.datastores[0].path, config.datastores[0].strategy) == ("/media/movies", "media")
    assert (config.coordinator.storage_path, config.coordinator.listen) == ("/home/ann/disk", "0.0.0.0:8001")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_file_saved_by_notepad(file: Path, encoding: str) -> None:
    """With the mark that Windows puts before it, whatever this machine's own encoding is."""
    file.write_bytes('{"datastores": [{"path": "/media/Müller films"}]}'.encode(encoding))
    assert load_coordinator_config(file, {}).datastores[0].path == "/media/Müller films"


@pytest.mark.parametrize(
    ("text", "words", "remedy"),
    [
        ("{", "is not JSON: line 1", "}"),
        ("[]", "JSON object", "{ }"),
        ("{\n  // mine\n}", "line 2: JSON has no comments", "remove it"),
        ('{"federation": {\n"domian": "a.b"}}', "line 2: federation.domian: unknown key", "'domain'"),
        ('{"coordinator": {"storage_capasity": "1TB"}}', "storage_capasity", "'storage_capacity'"),
        ('{"coordinator": {"storage_capacity": "many"}}', "'many' is not a size", "25TB"),
        ('{"coordinator": {"storage_capacity": true}}', "true is not possible", ""),
        ('{"coordinator": {"storage_path": "$HOME/disk"}}', "not a path", "~/disk1"),
        ('{"federation": {"domain": "nodots"}}', "dot", "write it as nodots.collective"),
        ('{"federation": {"gossip_interval": "30"}}', "'30' is not a duration", "90s"),
        ('{"federation": {"enable_gossip": "perhaps"}}', "neither true nor false", "one of them"),
        ('{"federation": []}', "not a group of keys", "{ }"),
        ('{"network": {"endpoints": [{"type": "carrier-pigeon", "address": "x:1"}]}}', "network.endpoints", "lan"),
        ('{"network": {"endpoints": [{"type": "lan"}]}}', "network.endpoints.0.address: this key is missing", "add"),
        ('{"network": {"endpoints": [{"type": "lan", "address": "192.168.1:8001"}]}}', "not an endpoint", "lan:"),
        ('{"network": {"endpoints": {"type": "lan"}}}', "not a list", "[ ]"),
        ('{"datastores": [{"path": "/a"},\n {"path": "/b", "replicas": -1}]}', "line 2: datastores.1.replicas", "0"),
        ('{"datastores": [{"path": "/a", "replicas": 1.5}]}', "not a whole number", "2"),
        ('{"datastores": [{"path": "/a", "strategy": "tape"}]}', "'tape' is not possible", "'media', 'backup'"),
        ('{"datastores": [{"path": "media"}]}', "'media' cannot be a DataStore's path", "/media/movies"),
        ('{"datastores": [{"path": "/a/../b"}]}', "'..'", ""),
        ('{"node": {"address": "node-01@alice.media.collective"}}', "unknown key 'node'", "collective node --config"),
    ],
)
def test_a_broken_file_is_refused_in_words(file: Path, text: str, words: str, remedy: str) -> None:
    """What is wrong is named with its line, and what to write instead."""
    file.write_text(text)
    with pytest.raises(Misconfigured) as caught:
        load_coordinator_config(file, {})
    assert words in caught.value.message
    assert remedy in caught.value.hint


@pytest.mark.parametrize(
    "text",
    [
        '{"alerts": {"webhooks": ["ntfy.sh/SECRET"]}}',
        '{"alerts": {"webhooks": {"type": "ntfy", "token": "SECRET"}}}',
        '{"alerts": {"webhooks": [{"type": "https://ntfy.sh/SECRET"}]}}',
        '{"alerts": {"email": {"to": ["a@example.org"], "server": "smtp://a:it\'s SECRET@example.org"}}}',
        '{"alerts": {"email": {"to": ["a@example.org"], "server": "a:SECRET@example.org"}}}',
        '{"federation": {"domain": "https://ntfy.sh/SECRET"}}',
        '{"alerts": {"webhooks": [{"type": "ntfy" "url": "https://ntfy.sh/SECRET"}]}}',
        '{// "url": "https://ntfy.sh/SECRET"\n}',
    ],
)
def test_a_password_in_a_broken_file_is_not_repeated(file: Path, text: str) -> None:
    """The error goes to the log."""
    file.write_text(text)
    with pytest.raises(Misconfigured, match="line 1") as caught:
        load_coordinator_config(file, {})
    assert "SECRET" not in str(caught.value).upper()


@pytest.mark.parametrize("place", ["s3:films/alice", "s3:/films/alice"])
def test_a_bucket_in_another_spelling_does_not_become_a_folder(place: str) -> None:
    with pytest.raises(Misconfigured, match="s3://BUCKET/PREFIX"):
        storage_place(place, Path())


@pytest.mark.parametrize(
    "place", ["s3://KEY:SECRET@b/p", "s3://KEY:a/SECRET@b", "https://KEY:SECRET@example.org/b", "s3://b/p?key=SECRET@"]
)
def test_a_key_in_the_storage_path_is_refused_and_not_repeated(place: str) -> None:
    """As a bucket's name it would stand in the log, in `status` and in the start line."""
    with pytest.raises(Misconfigured, match="AWS_SECRET_ACCESS_KEY") as caught:
        storage_place(place, Path())
    assert "SECRET@" not in str(caught.value)
    assert storage_place("s3://b/alice@home", Path()) == "s3://b/alice@home"


@pytest.mark.parametrize(
    ("variables", "words"),
    [
        ({"STORAGE_CAPACITY": "lots"}, "STORAGE_CAPACITY: 'lots' is not a size"),
        ({"NETWORK_ENDPOINTS": "lan:10.0.0.1:8001,wan:x:1"}, "NETWORK_ENDPOINTS: 'wan:x:1' is not an endpoint"),
        ({"GOSSIP_ENABLED": "perhaps"}, "GOSSIP_ENABLED: 'perhaps' is neither true nor false"),
        ({"DATASTORE_MEDIA": "media"}, "DATASTORE_MEDIA: 'media' cannot be"),
    ],
)
def test_a_broken_variable_is_named(file: Path, variables: dict[str, str], words: str) -> None:
    """Not the file, in which there is nothing to mend."""
    file.write_text(COORDINATOR)
    with pytest.raises(Misconfigured) as caught:
        load_coordinator_config(file, variables)
    assert caught.value.message.startswith(words)
    assert caught.value.hint


def test_what_has_no_effect_is_told(file: Path) -> None:
    """Only where the value asks for something else than what is done."""
    file.write_text('{"performance": {"enable_compression": true}, "node": {"labels": {"rack": "1"}}}')
    (warning,) = config_warnings(load_node_config(file, {}))
    assert "encrypted" in warning
    file.write_text(NODE)
    assert config_warnings(load_node_config(file, {})) == []


def test_saving_keeps_what_was_set(file: Path) -> None:
    """Written and read again it is the same."""
    file.write_text(COORDINATOR)
    config = load_coordinator_config(file, {})
    save_config(file, config)
    assert load_coordinator_config(file, {}) == config
    assert json.loads(file.read_text())["federation"]["domain"] == "media.collective"


def test_the_default_home_follows_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    """COLLECTIVE_HOME, else root's folder, else the XDG data folder."""
    assert default_home({"COLLECTIVE_HOME": "/srv/c"}) == Path("/srv/c")
    monkeypatch.setattr("os.geteuid", lambda: 0)
    assert default_home({}) == Path("/var/lib/collective")
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    assert default_home({"XDG_DATA_HOME": "/home/u/data"}) == Path("/home/u/data/collective")


def test_a_place_without_a_port_gets_the_usual_one(tmp_path: Path) -> None:
    """Not that of calls for everything: mail would never arrive, and two listeners want one port."""
    file = tmp_path / "config.json"
    for security, port in (("starttls", 587), ("tls", 465)):
        email = {"to": ["a@example.org"], "server": "smtp.example.org", "security": security}
        file.write_text(json.dumps({"alerts": {"email": email}, "coordinator": {"listen": "[::]", "lane": "0.0.0.0"}}))
        config = load_coordinator_config(file, {})
        assert config.alerts.email is not None
        assert config.alerts.email.server == f"smtp.example.org:{port}"
        assert (config.coordinator.listen, config.coordinator.lane) == ("[::]:8001", "0.0.0.0:8002")
    file.write_text('{"node": {"lane": "0.0.0.0"}}')
    assert load_node_config(file, {}).node.lane == "0.0.0.0:8003"


def test_copies_of_a_silent_home_can_be_left_where_they_are(file: Path) -> None:
    """null means never for `rereplicate_after`, whose default is a day."""
    assert load_coordinator_config(file, {}).coordinator.rereplicate_after == 86_400
    file.write_text('{"coordinator": {"rereplicate_after": null}}')
    assert load_coordinator_config(file, {}).coordinator.rereplicate_after is None


def test_a_user_without_a_home_directory_needs_only_the_home_option(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("HOME", "XDG_DATA_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    monkeypatch.setattr("pwd.getpwuid", Mock(side_effect=KeyError))
    assert HomeFolder(Path("/srv/c")).command_line == "collective --home /srv/c"
    with pytest.raises(Misconfigured, match="no home directory"):
        default_home({})


def test_a_saved_endpoint_names_its_data_port_only_where_that_differs(tmp_path: Path) -> None:
    config = CoordinatorConfig.model_validate({"network": {"endpoints": ["a.example:8001", "b.example:8001,8002"]}})
    save_config(tmp_path / "config.json", config)
    saved = json.loads((tmp_path / "config.json").read_text())
    assert [one.get("lane") for one in saved["network"]["endpoints"]] == [None, "b.example:8002"]
    assert CoordinatorConfig.model_validate(saved) == config


@pytest.mark.parametrize(
    ("name", "value", "remedy"),
    [("STORAGE_PATH", '"/storage"', "quotation marks"), ("MEMBER_DOMAIN", "alice", "alice.media.collective")],
)
def test_slips_in_a_compose_file_are_refused(tmp_path: Path, name: str, value: str, remedy: str) -> None:
    with pytest.raises(Misconfigured, match=name) as caught:
        load_coordinator_config(tmp_path / "config.json", {name: value})
    assert remedy in caught.value.hint
