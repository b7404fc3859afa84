"""Types of the values that tests encode."""

from __future__ import annotations

from typing import (
    Annotated,
    Any,
)

from pydantic import (
    AfterValidator,
    BaseModel,
    ConfigDict,
    Field,
    PrivateAttr,
    SecretStr,
    field_validator,
)
from pydantic.alias_generators import to_camel


class Line(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel)
    piece_count: int = 1


class Hidden(BaseModel):
    cost: int = Field(0, exclude=True)


class Loose(BaseModel):
    value: Any


class Cents(BaseModel):
    amount: Annotated[int, AfterValidator(lambda euros: euros * 100)]


class Holder(BaseModel):
    line: Line


class LongLine(Line):
    metres: int = 0


class Private(BaseModel):
    _count: int = PrivateAttr(0)

    def model_post_init(self, context):
        self._count = 0

    def counted(self):
        self._count += 1
        return self


class Split(BaseModel):
    tags: list[str]

    @field_validator("tags", mode="before")
    @classmethod
    def split(cls, text):
        return text.split()


class Account(BaseModel, frozen=True):
    name: str = "ada"
    token: SecretStr = SecretStr("hunter2")
