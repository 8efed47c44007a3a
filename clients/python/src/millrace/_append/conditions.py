"""The optional fields of an append, which decide whether the stream stores its batch."""

import dataclasses
import json
from typing import Self

from ..errors import Error
from ..records import Ack

_KEY_BYTES_MAX = 128


@dataclasses.dataclass(slots=True)
class Conditions:
    match_seq_num: int | None = None
    fencing_token: str | None = None
    epoch: int | None = None
    idempotency_key: str | None = None
    """It names one batch, so a producer has none."""

    def __post_init__(self) -> None:
        if self.epoch is not None:
            check_epoch(self.epoch)
        if self.idempotency_key is not None and not _is_key(self.idempotency_key):
            raise Error("invalid", f"an idempotency key must be a str of 1 to {_KEY_BYTES_MAX} bytes in UTF-8")

    @property
    def needs_feature_level(self) -> bool:
        return bool(self.epoch or self.idempotency_key)

    def after(self, ack: Ack) -> Self:
        """Returns the conditions of a producer's next batch."""
        return self if self.match_seq_num is None else dataclasses.replace(self, match_seq_num=ack.end)

    def encode(self) -> bytes:
        """Returns the fields in JSON, each after a comma."""
        fields = b""
        if self.match_seq_num is not None:
            fields += b',"match_seq_num":' + json.dumps(self.match_seq_num).encode()
        if self.fencing_token is not None:
            fields += b',"fencing_token":' + json.dumps(self.fencing_token).encode()
        if self.epoch:
            fields += b',"epoch":%d' % self.epoch
        if self.idempotency_key:
            fields += b',"idempotency_key":' + json.dumps(self.idempotency_key).encode()
        return fields


def check_epoch(epoch: object) -> None:
    if isinstance(epoch, bool) or not isinstance(epoch, int) or not 0 <= epoch < 1 << 53:
        raise Error("invalid", f"an epoch must be an integer from 0 to 2^53 - 1, not {epoch!r}")


def _is_key(key: object) -> bool:
    try:
        return isinstance(key, str) and 0 < len(key.encode()) <= _KEY_BYTES_MAX
    except UnicodeEncodeError:
        return False
