"""Runs the workflow library of an earlier release in a process of its own."""

import asyncio
import json
import os
import sys
from contextlib import asynccontextmanager, suppress

from tests.upgrade import workflow_program
from tests.upgrade.programs import RELEASE_0_3, ROOT, program_of


@asynccontextmanager
async def released_library(endpoints, commit=RELEASE_0_3, version="0.3.0", program=workflow_program):
    environment = program_of(commit)
    environment["PYTHONPATH"] += f"{os.pathsep}{ROOT}"
    modules = f"asyncio, {workflow_program.__name__} as base, {program.__name__} as program"
    code = f"import {modules}; asyncio.run(base.serve({endpoints!r}, program.WORKFLOWS))"
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", code, env=os.environ | environment, stdin=pipe, stdout=pipe
    )

    async def perform(command, *batches):
        process.stdin.write(f"{command} {' '.join(batches)}\n".encode())
        return json.loads(await process.stdout.readline())

    try:
        assert await process.stdout.readline() == f"{version}\n".encode()
        yield perform
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.communicate()
