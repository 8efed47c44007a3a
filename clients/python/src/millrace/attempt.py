"""What the hook `on_attempt` of a client gets."""

import dataclasses

from .errors import Error


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Attempt:
    """One request to one node, which has ended. Later versions may add fields.

    Each batch is an attempt, also in a shared request. The attempt of a reader or a subscription ends when its session
    has started.

    Attributes:
        operation: The name of the equivalent method of the gRPC API, such as `Append`, `Locate` or `Commit`.
        basin: The basin of `stream`.
        stream: The stream of an append, a locate or a read. Other operations may have None.
        node: The address to which the attempt went, as `HOST:PORT`. It is None if the attempt ended in the queue.
        start: The time at which the attempt began, in Unix seconds.
        duration: The seconds from `start` to the result.
        queue_time: The part of `duration` for which an append or a locate waited for room among the client's entries.
        error: None after a success. Its outcome is that of this attempt alone. An attempt that the client has given up
            has the code `timeout` if it was open for the silence time, and otherwise `aborted`.
    """

    operation: str
    basin: str | None
    stream: str | None
    node: str | None
    start: float
    duration: float
    queue_time: float
    error: Error | None
