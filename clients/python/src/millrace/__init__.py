"""The Python client of Millrace, a durable stream store.

Start with `Client` in an asyncio program, and with `millrace.blocking.Client` in any other.
"""

import pkgutil

from .access import Prefix, Scope
from .attempt import Attempt
from .client import Basin, Client, Stream
from .config import BasinConfig, Compaction, StreamConfig
from .consumer import Consumer
from .errors import ConditionFailed, Error, Outcome, OutcomeUnknown, RetryLater, SignedOut
from .lease import Lease, LeaseInfo
from .listing import BasinInfo, ConsumerInfo, ConsumerLag, Listing, StreamDescription, StreamInfo
from .producer import Producer, Ticket
from .reader import Reader
from .records import Ack, Batch, Record, RetryCause, StoredRecord, StreamError, Trimmed
from .subscription import Subscription

# Code that is generated for the gRPC API is in `millrace.v1`, in another directory. This package must not hide it.
__path__ = pkgutil.extend_path(__path__, __name__)

__all__ = [
    "Ack",
    "Attempt",
    "Basin",
    "BasinConfig",
    "BasinInfo",
    "Batch",
    "Client",
    "Compaction",
    "ConditionFailed",
    "Consumer",
    "ConsumerInfo",
    "ConsumerLag",
    "Error",
    "Lease",
    "LeaseInfo",
    "Listing",
    "Outcome",
    "OutcomeUnknown",
    "Prefix",
    "Producer",
    "Reader",
    "Record",
    "RetryCause",
    "RetryLater",
    "Scope",
    "SignedOut",
    "StoredRecord",
    "Stream",
    "StreamConfig",
    "StreamDescription",
    "StreamError",
    "StreamInfo",
    "Subscription",
    "Ticket",
    "Trimmed",
]
