"""Further workflows for `workflow_program`, which need release 0.4.0. Their validators turn euros into cents."""

from dataclasses import dataclass

import pydantic

from kvstore.workflows import step, wait_signal, workflow
from tests.upgrade import workflow_program


class Plain(pydantic.BaseModel):
    amount: int

    @pydantic.field_validator("amount")
    @classmethod
    def to_cents(cls, euros):
        return euros * 100


class Private(Plain):
    _cache: dict = pydantic.PrivateAttr(default_factory=dict)


@dataclass
class Hooked:
    amount: int

    def __post_init__(self):
        self.amount *= 100


@step
def models() -> tuple[Plain, list[Plain], pydantic.RootModel[int]]:
    return Plain(amount=5), [Plain(amount=5)], pydantic.RootModel[int](500)


@step
def as_json() -> tuple[Private, Hooked]:
    return {"amount": 5}, {"amount": 5}


@step
def as_instances() -> tuple[Private, Hooked]:
    return Private(amount=5), Hooked(5)


@workflow(concurrency=10)
async def plain_model(key: str):
    one, (other,), root = await models()
    await wait_signal("go")
    return [one.amount, other.amount, root.root]


@workflow
async def from_json(key: str):
    values = await as_json()
    await wait_signal("go")
    return [one.amount for one in values]


@workflow
async def sent_whole(key: str):
    values = await as_instances()
    await wait_signal("go")
    return [one.amount for one in values]


WORKFLOWS = [*workflow_program.WORKFLOWS, plain_model, from_json, sent_whole]
RESULTS = workflow_program.RESULTS | {"plain_model": [500] * 3, "from_json": [500] * 2, "sent_whole": [500] * 2}
