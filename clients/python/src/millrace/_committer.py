"""The commits, reports and heartbeats of a member (docs/reference/http-api.md, "Commit and report")."""

import asyncio
import contextlib
import json
import time
from collections.abc import Callable, Mapping
from typing import Any

from ._call import Call, Pace
from ._member import Member
from ._outcomes import EventOutcome
from ._retry import Retrier, doubled, logger
from ._transport import Request, Transport
from .errors import AttemptError

_INTERVAL = 1.0
_RETRY_TIME = 2.0
"""The seconds for which one request is retried. The commit then starts again, with the latest outcomes."""


class Committer:
    """Calls `end_session` when the server no longer has the member's current session."""

    def __init__(
        self,
        transport: Transport,
        path: str,
        headers: Mapping[str, str],
        member: Member,
        end_session: Callable[[], None],
    ) -> None:
        self._transport = transport
        self._path = f"{path}/commit"
        self._headers = headers
        self._member = member
        self._end_session = end_session
        self._commit_due = asyncio.Event()
        self._report_due = asyncio.Event()
        self._commit_pace = Pace()
        self._report_pace = Pace()
        # It doubles with each timeout, so that a slow cluster can respond.
        self._commit_retry_time = _RETRY_TIME

    def needs_wake(self) -> bool:
        """Returns true if `wake` would have an effect. Any thread may call this."""
        is_commit_new = self._member.is_commit_due and not self._commit_due.is_set()
        return is_commit_new or (not self._report_due.is_set() and self._member.is_report_due())

    def wake(self) -> None:
        """Must follow each change of the member."""
        if self._member.is_commit_due:
            self._commit_due.set()
        if self._member.is_report_due():
            self._report_due.set()

    async def commit_periodically(self) -> None:
        """Ends only with an error that no retry can cure."""
        while True:
            await _wait_for_turn(self._commit_due)
            try:
                await self.commit()
            except AttemptError as error:
                if not error.is_retryable:
                    raise error.final() from error.__cause__

    async def report_periodically(self) -> None:
        """Shows that the member is alive, and opens the window. A report never waits for a commit with cursors."""
        while True:
            await _wait_for_turn(self._report_due)
            if self._member.id:
                # The next report replaces a lost one.
                with contextlib.suppress(AttemptError):
                    await self._send(self._member.start_report(time.monotonic()), self._report_pace)

    async def commit(self) -> None:
        """Sends all pending outcomes, including those that follow a request for an unavailable group."""
        with self._member.lock:
            self._member.is_commit_due = False
            commits = self._member.outcomes.commits()
        unavailable = None
        for outcomes in commits:
            try:
                await self._commit(outcomes)
            except AttemptError as error:
                if error.code == "unavailable":
                    unavailable = error
                    continue
                if error.code != "invalid":
                    raise
                logger.warning("the server has refused a commit, so its records will be handled again: %s", error)
            with self._member.lock:
                self._member.outcomes.forget(outcomes)
        if unavailable:
            raise unavailable

    async def leave(self) -> AttemptError | None:
        """Commits, reports that the member stops on purpose, and ends its session. Returns any error of the commit."""
        self._member.end_session()
        commit_error = await self._commit_with_retries()
        try:
            if self._member.id:
                await self._send(self._member.start_report(time.monotonic()) | {"leave": True}, self._report_pace)
        except AttemptError as error:
            logger.warning("member could not leave; its unfinished events count as failed: %s", error)
        self._member.id = None
        self._end_session()
        return commit_error

    async def _commit_with_retries(self) -> AttemptError | None:
        retrier = Retrier(self._transport, self._transport.settings.retry_time)
        while True:
            try:
                await self.commit()
                return None
            except AttemptError as error:
                if not error.is_retryable or (delay := retrier.back_off(error)) is None:
                    return error
            await asyncio.sleep(delay)

    async def _commit(self, outcomes: list[EventOutcome]) -> None:
        body = self._member.commit_body(outcomes, time.monotonic())
        try:
            await self._send(body, self._commit_pace, self._commit_retry_time)
            self._commit_retry_time = _RETRY_TIME
        except AttemptError as error:
            self._commit_retry_time = doubled(self._commit_retry_time) if error.code == "timeout" else _RETRY_TIME
            if error.code != "member_not_found" or "member_id" not in body:
                raise
            # The cursors are valid without the ID, which `_send` has forgotten.
            await self._commit(outcomes)

    async def _send(self, body: Mapping[str, Any], pace: Pace, retry_time: float = _RETRY_TIME) -> None:
        request = Request("POST", self._path, self._headers, json.dumps(body).encode())
        try:
            await Call(self._transport, request, lambda _: None, is_urgent=True).run(pace=pace, retry_time=retry_time)
        except AttemptError as error:
            member = self._member
            is_current = member.id is not None and member.id == body.get("member_id")
            if error.code == "member_not_found" and is_current:
                member.id = None
                self._end_session()
            # The server has applied a commit that fails with `session_expired`.
            if error.code != "session_expired":
                raise
            if is_current and member.session.is_open and member.session.server_id == body["report"]["session_id"]:
                self._end_session()


async def _wait_for_turn(due: asyncio.Event) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_INTERVAL):
            await due.wait()
    due.clear()
