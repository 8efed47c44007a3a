"""The access token, and the calls of its source."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable

from ._settings import Token
from ._threads import call_in_daemon_thread
from .errors import AttemptError, SignedOut

_SOURCE_TIMEOUT = 30.0


class Tokens:
    """The token of one transport. An async source runs in `application_loop`, to which its own connections belong."""

    def __init__(self, token: Token, application_loop: asyncio.AbstractEventLoop) -> None:
        self.generation = 0
        """Increases whenever the token may change."""
        self._token = token
        self._application_loop = application_loop
        self._fetch: asyncio.Task[str | None | AttemptError] | None = None

    def fetch(self) -> asyncio.Task[str | None | AttemptError]:
        """Returns the call of the source that all attempts share, until it fails or the server rejects its token."""
        if self._fetch is None or self._fetch.cancelled():
            self._fetch = asyncio.create_task(self._obtain())
        return self._fetch

    def reject(self, token: str | None) -> None:
        if self._fetch and self._fetch.done() and not self._fetch.cancelled() and self._fetch.result() == token:
            self.generation += 1
            self._fetch = None

    def close(self) -> None:
        if self._fetch:
            self._fetch.cancel()
        self._fetch = None

    async def _obtain(self) -> str | None | AttemptError:
        if not callable(self._token):
            return self._token and _parse(self._token)
        timeout = asyncio.timeout(_SOURCE_TIMEOUT)
        try:
            async with timeout:
                token = _parse(await self._call(self._token))
        except SignedOut as error:
            token = AttemptError(error.code, error.message)
            token.__cause__ = error
        except Exception as error:
            reason = f"it has not returned within {_SOURCE_TIMEOUT:g} s" if timeout.expired() else repr(error)
            token = AttemptError("token_source", f"the token source has failed: {reason}")
            token.__cause__ = error
        if isinstance(token, AttemptError):
            self._fetch = None
        return token

    async def _call(self, source: Callable[[], object]) -> object:
        result = await call_in_daemon_thread(source, "millrace-token")
        if not inspect.isawaitable(result):
            return result
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(_await(result), self._application_loop))


def _parse(token: object) -> str | AttemptError:
    if isinstance(token, str) and token.strip().isprintable():
        return token.strip()
    return AttemptError("authn", "the token must be one line of text")


async def _await(awaitable: Awaitable[object]) -> object:
    return await awaitable
