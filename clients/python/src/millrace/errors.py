"""The errors of the client. docs/reference/errors.md lists the server's codes."""

import json
from collections.abc import Callable, Mapping
from typing import Any, Literal

Outcome = Literal["no_effect", "unknown"]


class Error(Exception):
    """A call has failed, after any retries.

    Attributes:
        code: The server's error code, such as `stream_not_found`. The client adds `connect`, `transport`, `timeout`,
            `certificate`, `token_source`, `signed_out`, `request_too_large`, `invalid_response`, `queue_full` and
            `closed`.
        message: An explanation for people.
        outcome: `no_effect` if no attempt can have changed anything. Otherwise the error is an `OutcomeUnknown`.
        status: The HTTP status, if there was one.
        epoch: The stream's epoch, if the code is `epoch_mismatch`.
    """

    outcome: Outcome = "no_effect"
    epoch: int | None = None

    def __init__(self, code: str, message: str, status: int | None = None) -> None:
        super().__init__(code, message)
        self.code = code
        self.message = message
        self.status = status

    def __str__(self) -> str:
        return f"{self.code}: {self.message}"


class OutcomeUnknown(Error):
    """The call may or may not have taken effect. A new append of its records could store them twice.

    Attributes:
        retry: Sends the records again so that they are stored once, and returns the `Ack` of the last batch. Await it,
            except with `millrace.blocking`. A producer's retry includes its unsent records. The client must still be
            open. It raises the errors of `Stream.append`. The attribute is None if the call was not an append.
    """

    outcome: Outcome = "unknown"
    retry: Callable[[], Any] | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        """Omits the retry, which cannot move to another process."""
        return type(self), self.args, self.__dict__ | {"retry": None}

    def __str__(self) -> str:
        return f"{super().__str__()} (the request may or may not have taken effect)"


class ConditionFailed(Error):
    """An append has stored nothing, because of its `match_seq_num`, `fencing_token` or `epoch`."""

    seq_num: int | None = None
    """The stream's next sequence number, if the code is `seq_num_mismatch`."""
    fencing_token: str | None = None
    """The stream's token, if the code is `fencing_token_mismatch`."""


class SignedOut(Error):
    """A token function raises this if it will get no token. The calls that wait for one then fail without a retry.

    They raise this class too, unless an earlier attempt has left their outcome unknown. A later call uses the function
    again.
    """

    def __init__(self, message: str = "the user is signed out") -> None:
        super().__init__("signed_out", message)
        self.args = (message,)


class RetryLater(Exception):
    """A handler raises this to receive its batch again after `delay` seconds, at most 3,600."""

    def __init__(self, delay: float, reason: str = "the handler has requested a retry") -> None:
        super().__init__(reason)
        self.delay = delay


class AttemptError(Exception):
    """The failure of one attempt. It never reaches the application."""

    def __init__(self, code: str, message: str, status: int | None = None) -> None:
        super().__init__(f"{code}: {message}")
        self.code = code
        self.message = message
        self.status = status
        self.body: Mapping[str, Any] = {}
        self.retry_after: float | None = None

    @classmethod
    def parse(cls, body: bytes | str, status: int | None = None) -> "AttemptError":
        """Decodes an error response, or an `error` event, which has no status."""
        try:
            fields = json.loads(body)
        except ValueError:
            fields = None
        match fields:
            case {"code": str(code), "message": str(message)}:
                error = cls(code, message, status)
            case {"seq_num_mismatch": int(seq_num)}:
                error = cls("seq_num_mismatch", f"the stream's next sequence number is {seq_num}", status)
            case {"fencing_token_mismatch": str(token)}:
                error = cls("fencing_token_mismatch", f"the stream's fencing token is {token!r}", status)
            case {"tail": {"seq_num": int(tail)}}:
                error = cls("unwritten", f"the read starts beyond the stream's tail, which is {tail}", status)
            case _ if status == 413:
                return cls("request_too_large", _TOO_LARGE, status)
            case _:
                text = body[:200].decode(errors="replace") if isinstance(body, bytes) else body[:200]
                is_temporary = status is not None and (status in (408, 429) or status >= 500)
                code = "transport" if is_temporary else "invalid_response"
                return cls(code, f"a proxy or another server has responded with status {status}: {text!r}", status)
        error.body = fields
        return error

    @property
    def is_retryable(self) -> bool:
        return is_retryable(self.code)

    @property
    def may_be_fault_of_node(self) -> bool:
        return self.is_retryable and self.code != "rate_limited"

    @property
    def may_have_effect(self) -> bool:
        """True unless the attempt was rejected or never sent."""
        if self.code in _RETRYABLE_WITHOUT_EFFECT:
            return False
        if self.code == "seek_conflict":
            # A seek that another has superseded may have moved some streams.
            return True
        is_server_failure = self.status is not None and self.status >= 500
        return is_server_failure or self.code in _RETRYABLE_WITH_UNKNOWN_EFFECT or self.code == "invalid_response"

    def final(self, outcome: Outcome = "no_effect") -> Error:
        """Returns the error for the application."""
        error = self._classify(outcome)
        if self.code == "epoch_mismatch":
            error.epoch = self.body.get("epoch")
        return error

    def _classify(self, outcome: Outcome) -> Error:
        if outcome == "unknown":
            return OutcomeUnknown(self.code, self.message, self.status)
        if self.code == "signed_out":
            return SignedOut(self.message)
        if self.code == "records_removed":
            return Error(self.code, f"{self.message}; to continue after them, pass accept_gaps=True", self.status)
        if self.code not in ("seq_num_mismatch", "fencing_token_mismatch", "epoch_mismatch"):
            return Error(self.code, self.message, self.status)
        error = ConditionFailed(self.code, self.message, self.status)
        error.seq_num = self.body.get("seq_num_mismatch")
        error.fencing_token = self.body.get("fencing_token_mismatch")
        return error


def is_retryable(code: str) -> bool:
    return code in _RETRYABLE_WITHOUT_EFFECT or code in _RETRYABLE_WITH_UNKNOWN_EFFECT


class decoding:
    """Reports a response that lacks the expected form as `invalid_response`.

    It runs twice for each event, and `contextlib.contextmanager` is several times slower than a class.
    """

    def __enter__(self) -> None:
        pass

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        if error is not None and isinstance(error, ValueError | LookupError | TypeError | AttributeError):
            message = f"the response is not one of Millrace 0.8.0 or newer ({error!r}); check the endpoint"
            raise AttemptError("invalid_response", message) from error


_TOO_LARGE = (
    "a proxy has rejected the request as too large (status 413); "
    "remove its limit on request bodies, in nginx with `client_max_body_size 0`"
)
_RETRYABLE_WITHOUT_EFFECT = frozenset(
    ["connect", "token_source", "rate_limited", "hot_server", "transaction_conflict", "server_draining"]
)
_RETRYABLE_WITH_UNKNOWN_EFFECT = frozenset(
    ["transport", "timeout", "unavailable", "storage", "other", "request_timeout", "upstream_timeout", "client_hangup"]
)
