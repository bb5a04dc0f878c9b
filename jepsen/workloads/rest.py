"""A plain REST client that maps responses to history outcomes.

Invariant: an operation has definitely failed only if the store says so or nothing was sent. A missing or truncated
    response, or an internal error, is unknown.
Invariant: only `send` retries, and only as often as requested. aiohttp's automatic retry of a PUT could apply it twice.
"""

import random
from collections.abc import Mapping
from dataclasses import dataclass

import aiohttp
import msgspec

from jepsen.workloads.base import Workload
from kvstore.base.errors import ERRORS, Code, Conflict, KVError, Timeout, Unavailable
from kvstore.client import Client
from kvstore.client.credentials import Credentials

SECONDS_MAX = 3.0


@dataclass(frozen=True, slots=True)
class Answered:
    """An HTTP response. Header names are in lower case."""

    status: int
    headers: Mapping[str, str]
    body: bytes


class OverRest(Workload):
    """Base class of the REST workloads. Clients send to any HOST:PORT in `endpoints`, which the runner sets."""

    administers = False
    """Whether its `credentials` are root's."""

    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        self.endpoints: list[str] = []
        self.credentials = Credentials(token="")
        self._http: aiohttp.ClientSession | None = None

    async def setup(self, client: Client) -> None:
        self.open()

    def open(self) -> None:
        self._http = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(ssl=self.credentials.ssl_context() or True),
            headers=self.credentials.headers(),
            timeout=aiohttp.ClientTimeout(total=SECONDS_MAX),
        )
        self._http._retry_connection = False  # disable aiohttp's silent retry; there is no public option

    async def close(self) -> None:
        if self._http is not None:
            await self._http.close()

    async def send(
        self,
        method: str,
        path: str,
        *,
        body: bytes | None = None,
        headers: Mapping[str, str] | None = None,
        times: int = 1,
    ) -> Answered:
        """Return a 2xx or 304 response, trying nodes in turn until the outcome is known. Retry only idempotent
        requests. Raises KVError, which is definite only if no attempt can have taken effect."""
        maybe_done = False
        for left in reversed(range(times)):
            try:
                return await self.send_to(self.rng.choice(self.endpoints), method, path, body, headers)
            except (Timeout, Unavailable) as error:
                maybe_done = maybe_done or not error.definite
                if not left:
                    raise type(error)(error.message, definite=not maybe_done) from None
            except KVError as error:
                if isinstance(error, Conflict) or not maybe_done:
                    raise  # a conflict repeats the first attempt's result; otherwise nothing was applied earlier
                raise Timeout(f"an earlier attempt may have been applied; last error: {error.message}") from None
        raise AssertionError("nothing was sent")

    async def send_to(
        self, node: str, method: str, path: str, body: bytes | None, headers: Mapping[str, str] | None
    ) -> Answered:
        """Once. Raises KVError."""
        assert self._http is not None
        try:
            async with self._http.request(
                method, self.credentials.url(node) + path, data=body, headers=headers
            ) as response:
                answer = Answered(
                    response.status,
                    {name.lower(): value for name, value in response.headers.items()},
                    await response.read(),
                )
        except aiohttp.ClientConnectorError as error:
            raise Unavailable(f"cannot connect: {error.strerror}") from None
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise Timeout(f"no answer: {error!r}") from None
        return accepted(answer)


def accepted(answer: Answered) -> Answered:
    """Return the response, or raise the error in its problem document (RFC 9457)."""
    if answer.status >= 400:
        raise _refusal(answer)
    return answer


def _refusal(answer: Answered) -> KVError:
    try:
        found = msgspec.json.decode(answer.body)
        code, definite = Code[found["code"]], found["outcome"] == "failed"
    except ValueError, KeyError, TypeError:
        return Timeout(f"status {answer.status} without a problem document")
    return ERRORS[code](found.get("detail", ""), definite=definite, detail=found.get("current"))
