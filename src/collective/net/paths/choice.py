"""Chooses which of the paths to one component is used. Protocol logic: `now` is an argument, and it dials nothing.

    none in use --answered--> in use --failed--> none in use; the path rests 15 s, each later time twice as long
                                ^
    earlier in the order, rest over, data flow: tried --answers twice, 15 s apart--> takes its place

The order decides, not the latency: a home's own network before the internet, that before a VPN, and last what needs a
third home. A path in back-off is still dialled, after the others.
"""

import math
from collections.abc import Container, Iterable
from dataclasses import dataclass
from random import Random

ADDRESS_KINDS = ("lan", "direct", "vpn", "opened")
KINDS = (*ADDRESS_KINDS, "waiting", "both-dial", "forwarded")
"""In the order in which they are tried. `opened`: a port that the other home's router opened for it; `waiting`: a
reverse connection of the other home; `both-dial`: hole punching; `forwarded`: by a third home."""

TRY_AGAIN_SECONDS = 15.0
LAST_TRY_SECONDS = 3600.0
ANSWERS_TO_RETURN = 2
FORGIVEN_SECONDS = 3600.0  # a path that carried for so long counts as one that never failed
STEADY_SECONDS = 60.0  # a path that falls silent twice in this time has failed
SAME_SILENCE_SECONDS = 3.0
SPREAD = 0.1  # of a wait, at random: the homes that lost one line do not all try it at the same moment
SMOOTHING = 0.2  # share of the newest latency; as RFC 6298 has it for round trips, a little quicker
MAX_PATHS = 32  # remembered for one component; the reported paths may change without end


@dataclass(frozen=True, slots=True)
class Path:
    """One way to a component. `place`: HOST:PORT, or KIND/WORDS for an indirect path (net/paths/connector)."""

    kind: str
    place: str
    preference: int = 0

    @property
    def rank(self) -> tuple[int, int]:
        """Its place in the order: by kind, inside a kind by the owner's preference, the highest first."""
        return (KINDS.index(self.kind) if self.kind in KINDS else len(KINDS), -self.preference)


@dataclass(frozen=True, slots=True)
class PathRules:
    """What the owner of this home configured. `prefer_local`: the order of KINDS counts, else the preferences alone.
    `fallback`: paths of other kinds than the first are used too."""

    prefer_local: bool = True
    fallback: bool = True


@dataclass(frozen=True, slots=True)
class PathView:
    """One path for people and metrics. `latency_seconds`: None until it answered; `rests_seconds`: back-off left;
    `answers`: whether it did the last time, None before the first."""

    path: Path
    in_use: bool
    latency_seconds: float | None
    failures: int
    rests_seconds: float
    answers: bool | None = None


@dataclass(slots=True)
class _Record:
    latency_seconds: float | None = None
    failures: int = 0
    answers: int = 0  # in a row, while it was tried beside the one in use
    backoff_until: float = -math.inf
    try_at: float = -math.inf
    faltered_at: float = -math.inf
    works: bool | None = None  # whether it answered the last time


class PathChoice:
    """The paths to one component. `now` is monotonic, in seconds."""

    def __init__(self, random: Random, rules: PathRules | None = None) -> None:
        self._random = random
        self._rules = rules or PathRules()
        self._paths: tuple[Path, ...] = ()  # as they were reported last, in order
        self._records: dict[str, _Record] = {}
        self._used = ""  # the place in use
        self._since = -math.inf

    @property
    def in_use(self) -> Path | None:
        """The path that works now, None while none is known to."""
        return next((path for path in self._paths if path.place == self._used), None)

    def order(self, paths: Iterable[Path], now: float, blocked: Container[str] = ()) -> list[Path]:
        """The paths to dial, best first: the one in use, then the others, those in back-off last. Paths of a `blocked`
        kind are left out."""
        ranked = self._set_paths(paths, blocked)
        if self._is_away():
            return ranked
        return sorted(ranked, key=lambda path: (path.place != self._used, self._record(path.place).backoff_until > now))

    def answered(self, place: str, now: float, latency_seconds: float | None = None) -> None:
        """A verified answer came over this path. It is used from now on, unless another one is. An indirect one
        gives way to an earlier path that has not failed: it may merely have answered sooner."""
        path = next((path for path in self._paths if path.place == place), None)
        if path is None:
            return
        if self._is_away():
            self.forgive()
        record, used = self._record(place), self.in_use
        record.works = True
        if latency_seconds is not None:
            known = record.latency_seconds
            record.latency_seconds = latency_seconds if known is None else known + SMOOTHING * (latency_seconds - known)
        if self._used == place:
            return
        if used is not None and (used.kind in ADDRESS_KINDS or record.failures or path.rank >= used.rank):
            return
        record.backoff_until = -math.inf
        self._use(place, now)

    def failed(self, place: str, now: float) -> None:
        """The path broke, or gave no answer. Several reports at one time count as one failure."""
        if place == self._used:
            self._end_use(now)
        record = self._record(place)
        record.answers, record.faltered_at, record.works = 0, -math.inf, False
        if record.backoff_until > now:
            return
        wait = min(TRY_AGAIN_SECONDS * 2.0 ** min(record.failures, 30), LAST_TRY_SECONDS)
        record.failures += 1
        record.backoff_until = record.try_at = now + wait * (1 + SPREAD * self._random.random())

    def faltered(self, place: str, now: float) -> bool:
        """The path was silent for a moment and works again. True when that happens so often that it counts as a
        failure."""
        record = self._record(place)
        before, record.faltered_at = record.faltered_at, now
        if now - before < SAME_SILENCE_SECONDS:  # several connections report the same silence
            record.faltered_at = before
        elif now - before < STEADY_SECONDS:
            self.failed(place, now)
            return True
        return False

    def forgive(self) -> None:
        """This machine is in another network, or the home is back: paths that failed may work, and are tried next."""
        self._records.clear()

    def due(self, now: float) -> Path | None:
        """An earlier path than the one in use that is to be tried now. To be called periodically while data flow."""
        for path in self._paths:
            if path.place == self._used:
                return None
            if self._used and self._record(path.place).try_at <= now:
                return path
        return None

    def tried(self, place: str, now: float, latency_seconds: float | None) -> bool:
        """The result of trying a due path, None: no answer. True when it is the one in use from now on."""
        if latency_seconds is None:
            self.failed(place, now)
            return False
        self.answered(place, now, latency_seconds)
        record = self._record(place)
        record.answers += 1
        record.backoff_until = -math.inf
        record.try_at = now + TRY_AGAIN_SECONDS
        if record.answers >= ANSWERS_TO_RETURN:
            self._use(place, now)
        return self._used == place

    def view(self, now: float) -> list[PathView]:
        """All paths in order."""
        views = []
        for path in self._paths:
            record = self._records.get(path.place, _Record())
            rests = max(0.0, record.backoff_until - now)
            in_use = path.place == self._used
            views.append(PathView(path, in_use, record.latency_seconds, record.failures, rests, record.works))
        return views

    def _set_paths(self, paths: Iterable[Path], blocked: Container[str]) -> list[Path]:
        by_place: dict[str, Path] = {}
        for path in paths:
            by_place.setdefault(path.place, path)
        sorted_paths = sorted(
            by_place.values(), key=lambda path: path.rank if self._rules.prefer_local else -path.preference
        )
        if not self._rules.fallback:
            sorted_paths = [path for path in sorted_paths if path.kind == sorted_paths[0].kind]
        self._paths = tuple(path for path in sorted_paths if path.kind not in blocked)[:MAX_PATHS]
        if self.in_use is None:
            self._used = ""
        return list(self._paths)

    def _end_use(self, now: float) -> None:
        if self._used and now - self._since > FORGIVEN_SECONDS:
            self._record(self._used).failures = 0
        self._used = ""

    def _use(self, place: str, now: float) -> None:
        self._end_use(now)
        self._used, self._since = place, now
        self._record(place).answers = 0
        for path in self._paths:  # one that merely lost the race to answer has its turn later
            record = self._record(path.place)
            record.try_at = max(record.try_at, now + TRY_AGAIN_SECONDS)

    def _is_away(self) -> bool:
        """Whether every path failed when it was last dialled: then it is the home that is away, not a line."""
        return all(self._record(path.place).works is False for path in self._paths)

    def _record(self, place: str) -> _Record:
        if place not in self._records and len(self._records) >= 2 * MAX_PATHS:
            reported = {path.place for path in self._paths}
            self._records = {known: record for known, record in self._records.items() if known in reported}
        return self._records.setdefault(place, _Record())
