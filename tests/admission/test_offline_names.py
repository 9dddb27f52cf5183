"""Names and files that people give when they join without a connection."""

from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result
from cryptography.hazmat.primitives.serialization import Encoding
from support.catalogs import FEDERATION, TestFederation
from support.memory import tmp_path as tmp_path

from collective.admission.offline_join import join_with_bundle, make_join_request, parse_form, read_csr
from collective.catalog import Catalog
from collective.cli import founding
from collective.cli.calls import call
from collective.cli.main import collective
from collective.core.errors import Corrupt, Refused
from collective.identity import MemberAuthority
from collective.wire import admission_pb2


def test_a_name_that_cannot_be_one_comes_with_another(tmp_path: Path) -> None:
    with pytest.raises(Refused) as refused:
        make_join_request(tmp_path / "identity", "Bob Müller", [])
    assert refused.value.hint == "write it as bob-mueller"
    assert make_join_request(tmp_path / "identity", "bob-mueller", []).member_name == "bob-mueller"


def test_an_interrupted_request_can_be_repeated(tmp_path: Path) -> None:
    """With the key of the first attempt, for which a bundle may be on its way."""
    first, again = (read_csr(make_join_request(tmp_path / "identity", "bob", [])) for _ in range(2))
    assert first.public_key() == again.public_key()


def test_another_file_is_no_bundle() -> None:
    with pytest.raises(Corrupt, match="this is not a bundle") as refused:
        parse_form(admission_pb2.Bundle(), b"a film", "bundle")
    assert "collective federation bundle" in refused.value.hint


def test_the_next_command_is_whole(tmp_path: Path) -> None:
    """With both files, in quotes where a shell needs them."""
    words = ["--home", str(tmp_path / "home"), "federation", "join", "--member", "bob", "--request"]
    result = CliRunner().invoke(collective, [*words, str(tmp_path / "my home.request")])
    assert "collective federation bundle --request 'my home.request' --out 'my home.bundle'" in result.output


def test_a_bundle_without_its_key_is_for_another_home(tmp_path: Path) -> None:
    """Nothing is lost then, so no backup is asked for."""
    federation = TestFederation(tmp_path / "federation")
    domain = f"bob.{FEDERATION}"
    _, csr = MemberAuthority.create_request(domain)
    bundle = admission_pb2.Bundle(
        format=1,
        federation_domain=FEDERATION,
        member_domain=domain,
        root_certificate=federation.authority.certificate.public_bytes(Encoding.DER),
        member_ca_certificate=federation.authority.sign_member(domain, csr, federation.clock.wall()).public_bytes(
            Encoding.DER
        ),
    ).SerializeToString()

    def never(*_: object) -> Catalog:
        raise AssertionError

    with pytest.raises(Refused, match="request of another home"):
        join_with_bundle(tmp_path / "identity", bundle, [], 0.0, never)


def test_an_interrupted_bundle_does_not_use_up_the_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The member is admitted by then, with a key that must not be lost."""

    def run(home: str, *words: object) -> int:
        return (
            CliRunner().invoke(collective, ["--home", str(tmp_path / home), "federation", *map(str, words)]).exit_code
        )

    def interrupted(*arguments: Any, **named: Any) -> None:
        call(*arguments, **named)
        raise KeyboardInterrupt

    assert run("alice", "init", "--domain", FEDERATION, "--member", "alice", "--endpoint", "127.0.0.1:8001") == 0
    keys = set((tmp_path / "alice" / "identity").iterdir())
    with monkeypatch.context() as patch:
        patch.setattr(founding, "call", interrupted)
        assert run("alice", "bundle", "--member", "bob", "--out", tmp_path / "bundle") != 0
    assert run("alice", "bundle", "--member", f"bob@{FEDERATION}", "--out", tmp_path / "bundle") == 0
    assert run("bob", "join", "--bundle", tmp_path / "bundle", "--endpoint", "127.0.0.1:8011") == 0
    assert run("alice", "bundle", "--member", "bob", "--out", tmp_path / "another") != 0
    assert set((tmp_path / "alice" / "identity").iterdir()) == keys, "bob's key does not stay here"


@pytest.mark.long
@pytest.mark.parametrize(
    ("file", "intact", "damaged"),
    [
        pytest.param("request", "02010030", "02010430", id="version of the request"),
        pytest.param("request", "2b65700321", "2b65740321", id="algorithm of its key"),
        pytest.param("bundle", "a003020102", "a003020106", id="version of the root"),
        pytest.param("bundle", "2b65700321", "2b65740321", id="algorithm of the root's key"),
        pytest.param("bundle", "0603551d1e", "0603551d0e", id="an extension twice"),
        pytest.param("bundle", "0c14626f622e", "0c14626f622c", id="a comma in the member's domain"),
    ],
)
def test_a_damaged_certificate_is_refused_in_words(tmp_path: Path, file: str, intact: str, damaged: str) -> None:
    def run(home: str, *words: object) -> Result:
        return CliRunner().invoke(collective, ["--home", str(tmp_path / home), "federation", *map(str, words)])

    def carried(name: str) -> Path:
        path = tmp_path / name
        if name == file:
            path.write_bytes(path.read_bytes().replace(bytes.fromhex(intact), bytes.fromhex(damaged), 1))
        return path

    run("alice", "init", "--domain", FEDERATION, "--member", "alice", "--endpoint", "127.0.0.1:8001")
    run("bob", "join", "--member", "bob", "--request", tmp_path / "request", "--endpoint", "127.0.0.1:8011")
    result = run("alice", "bundle", "--request", carried("request"), "--out", tmp_path / "bundle")
    if file == "bundle":
        result = run("bob", "join", "--bundle", carried("bundle"), "--endpoint", "127.0.0.1:8011")
    assert isinstance(result.exception, Corrupt | Refused)
    assert "certificate" in result.exception.message
