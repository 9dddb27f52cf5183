"""`recovery setup | allow | check` and `recover`: how a home comes back after its machine was lost."""

import secrets
import sys
import time
from collections.abc import Sequence
from contextlib import closing

import click

from collective.admission.key_backup import open_backup
from collective.catalog import Reader
from collective.catalog.key_backups import key_backup
from collective.cli.arguments import current_folder, current_home, note_unused
from collective.cli.calls import call, read_status
from collective.cli.founding import endpoint_option, next_start, note_stolen_home, open_ports_option, reachability
from collective.cli.invites import print_code
from collective.cli.join_by_invite import find_code, read_code
from collective.cli.printing import ask, confirmed, json_option, note, print_result, say
from collective.core.address import member_identity, validate_label
from collective.core.errors import Conflict, Corrupt, NotFound, Refused
from collective.core.file_lookup import exists
from collective.core.whole_files import text_or_empty
from collective.daemon.founding import Reachability
from collective.daemon.home import Home
from collective.daemon.recovering import OTHER_LIST_HINT, recover_home
from collective.daemon.runtime import SystemClock, run
from collective.daemon.succeeding import ANOTHER_NAME, succeed
from collective.identity import ensure_private_directory
from collective.identity.recovery_words import (
    WORD_COUNT,
    new_recovery_words,
    parse_recovery_words,
    recovery_key,
    typed_words,
)
from collective.wire import admission_pb2

COLUMNS = 3
WORDS_ASKED = 3  # typed back before the words count
CONFIRM_SECONDS = 10.0
POLL_SECONDS = 0.3


@click.group()
def recovery() -> None:
    """Prepare for the loss of this home, and help a friend whose home was lost."""


@recovery.command()
def setup() -> None:
    """Show twelve words that bring this home back after a fire or a theft, from the homes of your friends.

    Your friends' homes keep this home's keys, and cannot open them: only the words can.
    """
    home = current_home()
    if not (sys.stdin.isatty() and sys.stdout.isatty()):
        raise Refused("recovery words are shown to a person only", "type this command in a terminal")
    with home.reading() as reader:
        if reader.is_being_recovered():
            raise Refused("no words can be made while the database is being recovered", "see: collective status")
        has_words = key_backup(reader, reader.own_domain) is not None
    if has_words:
        question = (
            "This home has recovery words. New ones take their place at each friend's home once it connects. Go on?"
        )
        if not confirmed(question):
            raise Refused("nothing was changed")
    words = new_recovery_words()
    say("Write these words down on paper, and keep it outside of your home:")
    say()
    rows = len(words) // COLUMNS
    for row in range(rows):
        numbered = ((column * rows + row) for column in range(COLUMNS))
        say("   " + "".join(f"{number + 1:>2}. {words[number]:<12}" for number in numbered).rstrip())
    say()
    if not confirmed("Are they written down?", default=True):
        raise Refused("nothing was changed")
    click.clear()
    say("To be sure, from your list:")
    for number in sorted(secrets.SystemRandom().sample(range(len(words)), WORDS_ASKED)):
        _ask_back(number, words[number])
    call(home, admission_pb2.SetRecoveryKeyRequest(words_key=_public_key(words)), admission_pb2.SetRecoveryKeyReply)
    home.note_words_checked(SystemClock().wall())
    say("Done. After a loss a friend types `collective recovery allow NAME`, and you `collective recover`.")
    with home.reading() as reader:
        friends = reader.active_members().keys() - {reader.own_domain}
    if not friends:
        note("no other home keeps your keys yet: until a friend joins, keep a copy of this home's whole folder")
    elif lacking := _without_backup(home, friends):
        names = ", ".join(map(member_identity, sorted(lacking)))
        works = "only the old words work there" if has_words else "these words do not work there"
        note(f"not yet confirmed by {names}: until this home's coordinator has reached them, {works}")
        if lacking == friends:
            keep = "keep the old list too" if has_words else "keep a copy of this home's whole folder"
            note(f"{keep}, as long as `collective status` says that no other home has the backup of your keys")


def _without_backup(home: Home, friends: set[str]) -> set[str]:
    """Those that have not confirmed the latest key backup; connected ones are waited for."""
    deadline = time.monotonic() + CONFIRM_SECONDS
    while True:
        status = read_status(home)
        lacking = friends - set(status["recovery"]["homes"])
        is_awaited = any(peer["connected"] and peer["member"] in lacking for peer in status["peers"])
        if not is_awaited or time.monotonic() > deadline:
            return lacking
        time.sleep(POLL_SECONDS)


def _ask_back(number: int, word: str) -> None:
    while str(ask(f"Word {number + 1}")).strip().lower() != word:
        say("That is not what was shown. Look at your list again; Ctrl-C begins anew, and changes nothing.")


@recovery.command()
@json_option
def check() -> None:
    """Type the twelve words to see whether your list is right. A script gives them on standard input."""
    home = current_home()
    if not home.has_lost_keys:  # then the words are needed most
        home.check()
    not_back = NotFound("the backup of this home's keys has not come back yet", "ask again when the home has recovered")
    if home.lost_machine_keys() and not exists(home.database):
        raise not_back
    with closing(Reader.open(home.database, home.config().federation.member_domain)) as reader:
        backup = key_backup(reader, reader.own_domain)
        if backup is None and (reader.is_being_recovered() or home.lost_machine_keys()):
            raise not_back
        if backup is None:
            raise NotFound("this home has no recovery words yet", "make them: collective recovery setup")
        if reader.is_being_recovered():
            note("this home is being recovered, and a friend's home may know of a later list: keep every list so far")
        words_key = recovery_key(_ask_words(backup.words_key))
        try:
            open_backup(words_key, backup.encrypted, reader.own_domain)
        except Corrupt as error:
            raise Refused("these are not the recovery words of this home", OTHER_LIST_HINT) from error
    home.note_words_checked(SystemClock().wall())
    print_result({"right": True}, ["The words are right: they open this home's keys."])


@recovery.command()
@click.argument("member", metavar="NAME")
@json_option
def allow(member: str) -> None:
    """Help the member NAME, whose home was lost: print a code for the new machine. All homes see that you did."""
    request = admission_pb2.AllowRecoveryRequest(member=member)
    reply = call(current_folder(), request, admission_pb2.CreateInviteReply, need_running=True)
    note(*reply.notes)
    say(f"Code for {member}: {reply.code}")
    say("Good for one hour, and once. Give it only to a person whose voice or face you know.")
    say("On the new machine, which asks for the recovery words:")
    print_code(reply, "collective recover --code", "recover", expires_milliseconds=reply.expires_milliseconds)


@click.command()
@click.option("--code", required=True, metavar="CODE[@HOST:PORT,…]", help="What a friend's `recovery allow` printed.")
@click.argument("places", nargs=-1, metavar="[HOST[:PORT]]...")
@click.option(
    "--stolen",
    default="",
    metavar="NAME",
    help="Somebody may have the old machine, or your words: go on as another member of this NAME, such as alice-2.",
)
@click.option(
    "--without",
    multiple=True,
    metavar="MEMBER",
    help="With --stolen: do not wait for this member's home, and lose the changes that only it has.",
)
@endpoint_option
@open_ports_option
@json_option
def recover(
    code: str,
    places: tuple[str, ...],
    stolen: str,
    without: tuple[str, ...],
    endpoints: tuple[str, ...],
    open_ports: bool,
) -> None:
    """Bring a lost home back on this machine, with a friend's code and your twelve recovery words.

    HOST is the friend's address, where the code has none in it (default ports: 8001, 8002). A script gives the words
    on standard input.
    """
    home = current_home()
    reach = reachability(endpoints, open_ports)
    if not stolen:
        note_unused("without --stolen; `coordinator` takes it", without=without)
        config_before = text_or_empty(home.config_path)
        domain = _recover(home, code, places, reach)
        if (endpoints or open_ports) and config_before == text_or_empty(home.config_path):
            note(f"{home.config_path} is kept as it was: `network` there says where this home is reached")
        note_stolen_home(home)
        say(f"This home is {member_identity(domain)} again.")
        say(next_start(home))
        say("If its disk or bucket survived, add --storage-path with it: files with one copy come back only so.")
        say("What the lost home changed while no friend's home was connected is undone: repeat such revocations.")
        say("Names come back first. Films play from your friends' homes at once, while copies return to this one.")
        print_result({"member": domain, "home": str(home.path)})
        return

    def waiting(whom: str) -> None:
        note(f"waiting for {whom}; after Ctrl-C the same command goes on")

    name = validate_label(stolen)
    if not Home(home.stolen).is_made:
        home.check_unused()
        ensure_private_directory(home.path)
        _recover(Home(home.stolen), code, places, Reachability(endpoints=[]), name)
    old, new = run(succeed(home, name, reach, without, SystemClock(), waiting))
    say(f"This home is {member_identity(new)} now, and reads all that {member_identity(old)} owned.")
    if without:
        note(f"except for changes that only {' or '.join(without)} had received: those are lost")
    say("Rights that friends granted to the old name do not come along: ask for them again.")
    say("The home that admits members is asked to remove the old one. This home then adopts its DataStores:")
    say(f"  collective federation remove {old}")
    say(next_start(home))
    say("Make new recovery words too: collective recovery setup")
    print_result({"member": new, "in_place_of": old, "home": str(home.path)})


def _recover(home: Home, typed: str, places: Sequence[str], reach: Reachability, successor: str = "") -> str:
    home.check_unused(recovering=True)
    code = find_code(*read_code(typed, places), "recovery", asks=sys.stdin.isatty())
    lost, friend = code.offer.terms.recovery, member_identity(code.offer.terms.inviter)
    taken = f"{successor}.{code.offer.terms.federation_domain}"
    if taken in (lost.member_domain, code.offer.terms.inviter):  # others are not known before the code is used
        raise Conflict(f"the name {member_identity(taken)} is taken", f"{ANOTHER_NAME}; the code is still unused")
    say(f"{friend} helps to bring the home of {member_identity(lost.member_domain)} back.", err=True)
    return run(recover_home(home, code, _ask_words(lost.words_key), reach, SystemClock()))


def _public_key(words: tuple[str, ...]) -> bytes:
    return recovery_key(words).public_key().public_bytes_raw()


def _ask_words(public_key: bytes) -> tuple[str, ...]:
    """The recovery words; a person is asked until they are those of this key. Raises: Refused."""
    if not sys.stdin.isatty():
        return parse_recovery_words(sys.stdin.read())
    while True:
        try:
            text = str(ask("The twelve recovery words"))
            while (count := len(typed_words(text))) < WORD_COUNT:  # a pasted list has several lines
                text += f"\n{ask(f'The other {WORD_COUNT - count}')}"
            words = parse_recovery_words(text)
            if _public_key(words) == public_key:
                return words
            note(f"these are words of another list; {OTHER_LIST_HINT}")
        except Refused as error:
            note(*filter(None, (error.message, error.hint)))
