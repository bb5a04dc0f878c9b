"""A workflow that every release can run, for `workflow_program.serve`."""

from kvstore.workflows import workflow


@workflow
async def greet(name: str) -> str:
    return f"Hello, {name}"


WORKFLOWS = [greet]
