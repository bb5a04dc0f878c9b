"""A workflow for schedules. Must run on every release since 0.6."""

from kvstore.workflows import workflow


@workflow
async def greet(name: str) -> str:
    return f"Hello, {name}"


WORKFLOWS = [greet]
