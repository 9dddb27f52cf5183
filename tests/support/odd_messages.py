"""Messages of the contract with odd values in them: the edges of numbers, ids of others, names that are none."""

from collections.abc import Sequence
from dataclasses import dataclass
from random import Random

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

NUMBERS = (
    0,
    1,
    2,
    3,
    77,
    65_538,
    (1 << 24) - 1,
    1 << 24,
    1 << 40,
    (1 << 63) - 1,
    1 << 63,
    (1 << 64) - 1,
    -1,
    -(1 << 63),
)
BYTES = (
    b"",
    b"x",
    b"/",
    b"/media",
    b"/media/../x",
    b"..",
    b"a/b",
    b"/mallory-2",
    b"\0" * 32,
    b"name",
    b"\xff" * 255,
    b"n" * 300,
)
TEXTS = (
    "",
    "mallory.media.collective",
    "alice.media.collective",
    "*@*.collective",
    "bob@media.collective",
    "ä\n",
    "x" * 300,
)
_RANGES = {
    FieldDescriptor.CPPTYPE_INT32: (-(1 << 31), (1 << 31) - 1),
    FieldDescriptor.CPPTYPE_INT64: (-(1 << 63), (1 << 63) - 1),
    FieldDescriptor.CPPTYPE_UINT32: (0, (1 << 32) - 1),
    FieldDescriptor.CPPTYPE_UINT64: (0, (1 << 64) - 1),
    FieldDescriptor.CPPTYPE_ENUM: (-(1 << 31), (1 << 31) - 1),
}


@dataclass
class OddMessages:
    """`known` are ids that others use."""

    rng: Random
    known: Sequence[bytes]

    def make[Kind: Message](self, kind: type[Kind], like: Kind | None = None) -> Kind:
        """A message with odd values, most of it as in `like`."""
        made = kind()
        if like is not None:
            made.CopyFrom(like)
        self._fill(made, chance=0.25 if like is not None else 0.6)
        return made

    def _fill(self, message: Message, chance: float) -> None:
        for field in message.DESCRIPTOR.fields:
            if self.rng.random() >= chance:
                continue
            if field.message_type is not None and field.message_type.GetOptions().map_entry:
                value = field.message_type.fields_by_name["value"]
                getattr(message, field.name)[self.rng.choice(["key", "bob.media.collective"])] = self._value(value)
            elif field.message_type is not None:
                inner = getattr(message, field.name)
                for one in [inner.add() for _ in range(self.rng.randrange(3))] if field.is_repeated else [inner]:
                    one.SetInParent()
                    self._fill(one, chance)
            elif field.is_repeated:
                getattr(message, field.name)[:] = [self._value(field) for _ in range(self.rng.randrange(4))]
            else:
                setattr(message, field.name, self._value(field))

    def _value(self, field: FieldDescriptor) -> object:
        if field.cpp_type == FieldDescriptor.CPPTYPE_BOOL:
            return self.rng.random() < 0.5
        if field.cpp_type == FieldDescriptor.CPPTYPE_STRING:
            if field.type != FieldDescriptor.TYPE_BYTES:
                return self.rng.choice(TEXTS)
            fresh = [self.rng.randbytes(16), self.rng.randbytes(32)]
            return self.rng.choice([*BYTES, *fresh * 3, *self.known])
        least, most = _RANGES[field.cpp_type]
        return self.rng.choice([number for number in NUMBERS if least <= number <= most])
