"""Classes that look like plain records, but run code when a decoder creates an instance from `{"x": "this"}`."""

import dataclasses
from typing import Annotated, Generic, TypeVar

import pydantic

#: The code that has run because of stored data.
ran = []
Noted = Annotated[str, pydantic.AfterValidator(ran.append)]
Bounded = TypeVar("Bounded", bound=Noted)


@pydantic.dataclasses.dataclass
class ImportingDataclass:
    x: pydantic.ImportString


@pydantic.dataclasses.dataclass
class ValidatingDataclass:
    x: Noted


@dataclasses.dataclass
class WithSetter:
    x: str = property(lambda _: "", lambda _, value: ran.append(value))


class Descriptor:
    def __set__(self, instance, value):
        ran.append(value)


@dataclasses.dataclass
class WithDescriptor:
    x: str = Descriptor()


@dataclasses.dataclass(frozen=True)
class WithHash:
    x: str

    def __hash__(self):
        ran.append(self.x)
        return 1


class Metaclass(type):
    def __call__(cls, **fields):
        ran.append(fields)


@dataclasses.dataclass
class WithMetaclass(metaclass=Metaclass):
    x: str


class WithBound(pydantic.BaseModel, Generic[Bounded]):
    x: Bounded


class WithValidatedExtras(pydantic.BaseModel, extra="allow"):
    __pydantic_extra__: dict[str, Noted]


class WithFactoryOfFields(pydantic.BaseModel):
    x: str
    y: None = pydantic.Field(default_factory=lambda fields: ran.append(fields))


class WithDiscriminator(pydantic.BaseModel):
    x: Annotated[str, pydantic.Tag("a")] | Annotated[int, pydantic.Tag("b")] = pydantic.Field(discriminator=pydantic.Discriminator(ran.append))


ACTIVE_RECORDS = [
    *(ImportingDataclass, ValidatingDataclass, WithSetter, WithDescriptor, WithHash, WithMetaclass),
    *(WithBound, WithValidatedExtras, WithFactoryOfFields, WithDiscriminator),
]
