"""`kvctl txn`: runs the compare/then/else document of POST /v1/txn."""

import json
from collections.abc import Iterator
from typing import Any, BinaryIO
from urllib.parse import quote, urlencode

import click
import msgspec

from kvstore import operations as ops
from kvstore.base.decoding import COMPRESSORS, decode_text, file_type
from kvstore.base.errors import Invalid, TooLarge
from kvstore.base.limits import DEADLINE_MS_MAX, KIB, REQUEST_BYTES_MAX, Limits
from kvstore.base.text import counted
from kvstore.cli.keys.data import fence_option
from kvstore.cli.records import readable
from kvstore.cli.render import print_json
from kvstore.cli.target import Target, kvctl_command
from kvstore.operations.batches import Fence, fenced, unfenced
from kvstore.remote import failure
from kvstore.remote.failure import CommandFailed
from kvstore.server.api.rest.txn_document import ACTIONS, JSON_DOCUMENT, done_document, txn_of
from kvstore.server.resources.long_work import finish


@click.command(
    epilog="A condition compares a key's value, mod_revision, create_revision, version or lease, with an optional op "
    '(==, !=, <, >), or has "absent": true. The operations are put, incr (with a delta), delete, get, scan and '
    'delete_range, and in "then" also enqueue, ack, signal and start. '
    "Use key_base64 and value_base64 for binary data.\n\n\b\nExample document:\n"
    '  {"compare": [{"key": "fruit", "value": "apple"}],\n'
    '   "then": [{"op": "put", "key": "fruit", "value": "pear"}, {"op": "delete", "key": "order"}],\n'
    '   "else": [{"op": "get", "key": "fruit"}]}'
)
@click.argument("file", type=click.File("rb"), default="-")
@fence_option
@kvctl_command
async def txn(target: Target, file: BinaryIO, fence: Fence | None) -> None:
    """Run a transaction from a JSON file or standard input.

    If all conditions in "compare" hold, "then" is applied atomically. Otherwise "else" is, and the exit code is 4.
    """
    if file.isatty():
        raise click.UsageError("name a FILE, or pipe the transaction to standard input")
    given = parse_txn(file.read(REQUEST_BYTES_MAX + 1))
    if isinstance(given, ops.Txn):
        failed, has_else = await _run(target, fenced(given, fence), fence), bool(given.otherwise)
    else:
        failed, has_else = await _post(target, given, fence), False  # its else can only read
    if failed is not None:
        effect = "the else branch ran" if has_else else "nothing was applied"
        raise CommandFailed("CONFLICT", f"compare[{failed}] does not hold; {effect}", exit_code=failure.CONFLICT)


async def _run(target: Target, wanted: ops.Txn, fence: Fence | None) -> int | None:
    """Returns the index of the failed condition, if any, as does `_post`."""
    from kvstore.client.features.conditional import send  # deferred, to keep startup fast

    async with target.client() as client:
        # Not `client.txn`, which refuses the empty bounds that stand for this document's open ranges.
        done = unfenced(await send(client._opened(), wanted, None), fence)
    if not wanted.results:
        done = ops.TxnDone(done.failed, [])  # within one shard, it has them anyway
    if target.json:
        print_json(finish(done_document(done)))
    elif wanted.results:
        for operation, result in zip(
            wanted.then if done.failed is None else wanted.otherwise, done.results, strict=True
        ):
            click.echo("\n".join(_describe(operation, result)))
    return done.failed


async def _post(target: Target, document: msgspec.Raw, fence: Fence | None) -> int | None:
    """A node plans the operations on queues and runs."""
    query: dict[str, bytes | int] = {}
    if fence is not None:
        query["fence"] = b"%d:%b" % (fence.token, fence.key)
    if target.timeout:
        query["timeout_ms"] = min(round(target.timeout * 1_000), DEADLINE_MS_MAX)
    async with target.rest() as rest:
        done = await rest.change("POST", f"/v1/txn/{quote(target.keyspace, safe='')}?{urlencode(query)}", document)
    failed: int | None = done["failed"]
    if target.json:
        print_json(done)
    else:
        for index, result in enumerate(done["results"]):
            click.echo(f"{'then' if failed is None else 'else'}[{index}]: {json.dumps(result)}")
    return failed


def parse_txn(data: bytes) -> ops.Txn | msgspec.Raw:
    """A document that has operations on queues or runs stays JSON. Raises only Invalid or TooLarge."""
    if len(data) > REQUEST_BYTES_MAX:
        raise TooLarge(f"the transaction has more than {REQUEST_BYTES_MAX} bytes")
    if program := COMPRESSORS.get(file_type(data)):
        raise Invalid(f"the transaction is {program}-compressed; use {program} -dc FILE | kvctl txn")
    try:
        text = decode_text(data)
        if not text.strip():
            raise ValueError("the input is empty")
        if _has_actions(fields := json.loads(text, object_pairs_hook=_without_repeats)):
            return msgspec.Raw(text.encode())
        document = msgspec.convert(fields, JSON_DOCUMENT)
    except json.JSONDecodeError as error:
        found = error.doc[error.pos : error.pos + 20]
        raise Invalid(f"expected plain JSON, without comments or trailing commas: {error}, at {found!r}") from None
    except (ValueError, msgspec.ValidationError, RecursionError) as error:
        raise Invalid(f"malformed transaction: {str(error)[:300]}") from None
    limits = Limits(value_bytes_max=REQUEST_BYTES_MAX - 64 * KIB)  # the cluster checks its own
    return finish(txn_of(document, limits))


def _has_actions(document: object) -> bool:
    then = document.get("then") if isinstance(document, dict) else None
    return isinstance(then, list) and any(isinstance(one, dict) and one.get("op") in ACTIONS for one in then)


def _without_repeats(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    for name, value in pairs:
        if name in fields:
            raise ValueError(f"the field {name!r} is given twice")
        fields[name] = value
    return fields


def _describe(operation: ops.TxnOperation, result: ops.Result) -> Iterator[str]:
    key = readable(ops.first_key(operation))
    match result:
        case ops.Page():
            yield f"scan: {counted(len(result.items), 'key')}" + ("" if result.cursor is None else ", more follow")
            yield from (f"  {readable(item.key)} = {readable(item.value)}" for item in result.items)
        case ops.RangeDeleted():
            yield f"delete_range: deleted {counted(result.deleted, 'key')}"
        case ops.Found():
            yield f"get {key} = {readable(result.value)}"
        case None:
            yield f"get {key}: no such key"
        case _ if isinstance(operation, ops.Delete):
            yield f"delete {key}: {'deleted' if result else 'nothing to delete'}"
        case _:
            yield f"{'incr' if isinstance(operation, ops.Add) else 'put'} {key}: ok, revision {result}"
