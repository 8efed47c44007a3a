"""An endpoint with the rules of Google Cloud Storage's XML API, which otherwise resembles S3."""

import json
import math
import threading
import time

from harness.services.fake_s3 import Bucket, Endpoint, Request

# "Maximum rate of writes to the same object name" in https://cloud.google.com/storage/quotas. The service's error
# message counts deletions too. The emulator is stricter than that page, because it allows no burst.
CHANGE_INTERVAL_SECONDS = 1


class GoogleEndpoint(Endpoint):
    URL = "gs://bucket/tier"

    def __init__(self, bucket: Bucket) -> None:
        super().__init__(bucket, request_class=GoogleRequest)
        account = {"client_email": "", "private_key": "", "private_key_id": "", "disable_oauth": True}
        account["gcs_base_url"] = f"http://{self.host}:{self.port}"
        self.environment = {"GOOGLE_SERVICE_ACCOUNT_KEY": json.dumps(account), "GOOGLE_ALLOW_HTTP": "true"}
        self._changed_at: dict[str, float] = {}
        self._changes_lock = threading.Lock()

    def admit_change(self, key: str) -> bool:
        """Records a change of an object, unless its last one is too recent."""
        with self._changes_lock:
            is_admitted = time.monotonic() >= self._changed_at.get(key, -math.inf) + CHANGE_INTERVAL_SECONDS
            if is_admitted:
                self._changed_at[key] = time.monotonic()
            return is_admitted


class GoogleRequest(Request):
    # A page may have fewer entries than the maximum: https://cloud.google.com/storage/docs/xml-api/get-bucket-list
    PAGE_ENTRIES_MAX = 10

    def throttle(self) -> bool:
        # This is the response of the real service in https://github.com/delta-io/delta-rs/issues/2451.
        return self.fail(429, "SlowDown")

    def _is_conditional(self) -> bool:
        # Only this header makes a creation conditional: https://cloud.google.com/storage/docs/request-preconditions
        return self.headers.get("x-goog-if-generation-match") == "0"

    def _enforce_rules(self, endpoint: GoogleEndpoint) -> bool:
        if self.operation not in ("PUT", "DELETE", "COMPLETE_UPLOAD"):
            return False
        is_creation = self.operation == "PUT" and self._is_conditional()
        # A repeated creation fails its precondition, and changes nothing.
        if is_creation and self.key in endpoint.bucket.objects or endpoint.admit_change(self.key):
            return False
        if is_creation:
            return self.throttle()
        return self.refuse("changed twice within a second", 429, "SlowDown")

    def _delete(self, endpoint: GoogleEndpoint) -> bool:
        # Unlike S3, Google reports a missing object: https://cloud.google.com/storage/docs/xml-api/delete-object
        with endpoint.bucket.lock:
            deleted = endpoint.bucket.objects.pop(self.key, None)
        return self._missing() if deleted is None else self.respond(204)
