"""Commits over real, authenticated peer links."""

import pytest

from kvstore.base.errors import Code
from kvstore.operations.two_phase import Forget
from tests.server.service.secured import ask, frame, secured


@pytest.mark.slow
async def test_a_retry_on_any_node_belongs_to_its_principal():
    async with secured(3) as api:
        await api.cluster.nodes["n1"].admin.split(2, b"a/m")

        async def batch(who, node, last="a/z"):
            body = {"operations": [{"op": "put", "key": key, "value": who} for key in ("a/a", last)]}
            headers = {"Idempotency-Key": last}
            async with api.request(who, "POST", "/v1/batch/default", node=node, json=body, headers=headers) as response:
                return response.status, await response.json()

        first, other = await batch("prefix", "n1"), await batch("writer", "n2")
        assert first[0] == other[0] == 200
        assert first != other
        assert [await batch("prefix", node) for node in api.cluster.nodes] == [first] * 3
        assert (await batch("prefix", "n1", "z"))[0] == 403
        async with api.stream("root") as socket:
            assert (await ask(socket, frame(Forget(0, b"a", bytes(16)), forward=True))).code == Code.FORBIDDEN
