"""An endpoint with the rules of Azure Blob Storage, for one container of one account.

Unlike Azurite, it has the faults of `bucket_faults`. The statuses and codes of errors are those of
https://learn.microsoft.com/rest/api/storageservices/blob-service-error-codes and
https://learn.microsoft.com/rest/api/storageservices/common-rest-api-error-codes.
"""

import base64
import email.utils
import re
import urllib.parse
from xml.sax.saxutils import escape

from harness.services.fake_s3 import Bucket, Endpoint, Request, Upload

# Begins the marker of a page that follows an empty one.
AFTER_EMPTY_PAGE = "!"


class AzureEndpoint(Endpoint):
    URL = "az://container/tier"

    def __init__(self, bucket: Bucket, account: str = "account") -> None:
        super().__init__(bucket, request_class=AzureRequest)
        self.account = account
        self.environment = {
            "AZURE_STORAGE_ACCOUNT_NAME": account,
            "AZURE_STORAGE_ACCOUNT_KEY": base64.b64encode(f"the key of {account}".encode()).decode(),
            "AZURE_STORAGE_ENDPOINT": f"http://{self.host}:{self.port}",
            "AZURE_ALLOW_HTTP": "true",
        }


class AzureRequest(Request):
    PAGE_ENTRIES_MAX = 10

    def throttle(self) -> bool:
        return self.fail(503, "ServerBusy")

    def _operation(self) -> str:
        by_component = {"list": "LIST", "batch": "DELETE", "block": "PUT_PART", "blocklist": "COMPLETE_UPLOAD"}
        return by_component.get(self.query.get("comp"), self.command)

    def _key(self, path: str) -> str:
        return self._batch_keys()[0] if self.query.get("comp") == "batch" else super()._key(path)

    def _batch_keys(self) -> list[str]:
        to_key = super()._key
        paths = re.findall(r"^DELETE /(\S+) HTTP", self.body.decode(), re.M)
        return [to_key(urllib.parse.unquote(path)) for path in paths]

    def _enforce_rules(self, endpoint: AzureEndpoint) -> bool:
        # https://learn.microsoft.com/rest/api/storageservices/authorize-with-shared-key
        if not self.headers.get("Authorization", "").startswith(f"SharedKey {endpoint.account}:"):
            return self.refuse("signed for another account", 403, "AuthenticationFailed")
        # https://learn.microsoft.com/rest/api/storageservices/put-blob
        if self.operation == "PUT" and "x-ms-blob-type" not in self.headers:
            return self.refuse("no blob type", 400, "MissingRequiredHeader")
        # This page allows only ranges with a start. The response to another range is an assumption.
        # https://learn.microsoft.com/rest/api/storageservices/specifying-the-range-header-for-blob-service-operations
        if self.headers.get("Range", "").startswith("bytes=-"):
            return self.refuse("a range without a start", 400, "InvalidHeaderValue")
        return False

    def _conflict(self) -> bool:
        return self.fail(409, "BlobAlreadyExists")

    def _missing(self) -> bool:
        return self.fail(404, "BlobNotFound")

    def _delete(self, endpoint: AzureEndpoint) -> bool:
        # A batch has status 202 even if its part fails: https://learn.microsoft.com/rest/api/storageservices/blob-batch
        keys = self._batch_keys()
        if len(keys) > 256:
            return self.refuse("more than 256 requests in a batch", 400, "ExceedsMaxBatchRequestCount")
        parts = ""
        for number, key in enumerate(keys):
            with endpoint.bucket.lock:
                deleted = endpoint.bucket.objects.pop(key, None)
            status = "404 The specified blob does not exist." if deleted is None else "202 Accepted"
            parts += f"--batch\r\nContent-Type: application/http\r\nContent-ID: {number}\r\n\r\n"
            parts += f"HTTP/1.1 {status}\r\n\r\n"
        headers = {"Content-Type": "multipart/mixed; boundary=batch"}
        return self.respond(202, f"{parts}--batch--\r\n", headers)

    def _list(self, endpoint: AzureEndpoint) -> bool:
        """Precedes each page with an empty one, because only an empty `NextMarker` ends a listing.

        https://learn.microsoft.com/rest/api/storageservices/enumerating-blob-resources
        """
        marker = self.query.get("marker", "")
        blobs = ""
        next_marker = AFTER_EMPTY_PAGE + marker
        if marker.startswith(AFTER_EMPTY_PAGE):
            entries = self._entries(endpoint)
            keys = sorted(key for key in entries if key > marker.removeprefix(AFTER_EMPTY_PAGE))
            page = keys[: self.PAGE_ENTRIES_MAX]
            blobs = "".join(entries[key] for key in page)
            next_marker = page[-1] if len(keys) > len(page) else ""
        results = f"<Blobs>{blobs}</Blobs><NextMarker>{escape(next_marker)}</NextMarker>"
        return self.respond(200, f"<EnumerationResults>{results}</EnumerationResults>")

    def _folder_entry(self, name: str) -> str:
        return f"<BlobPrefix><Name>{name}</Name></BlobPrefix>"

    def _object_entry(self, name: str, size: int, modified: float) -> str:
        properties = (
            f"<Last-Modified>{email.utils.formatdate(modified, usegmt=True)}</Last-Modified>"
            f"<Content-Length>{size}</Content-Length><Content-Type>application/octet-stream</Content-Type>"
        )
        return f"<Blob><Name>{name}</Name><Properties>{properties}</Properties></Blob>"

    def _put_part(self, endpoint: AzureEndpoint) -> bool:
        # Blocks belong to the name of their blob: https://learn.microsoft.com/rest/api/storageservices/put-block
        endpoint.bucket.uploads.setdefault(self.key, Upload(self.key)).parts[self.query["blockid"]] = self.body
        return self.respond(201)

    def _complete_upload(self, endpoint: AzureEndpoint) -> bool:
        bucket = endpoint.bucket
        blocks = bucket.uploads.get(self.key, Upload(self.key)).parts
        parts = [blocks.get(name) for name in re.findall(r"<Uncommitted>(.*?)<", self.body.decode())]
        if None in parts:
            return self.fail(400, "InvalidBlockList")
        with bucket.lock:
            bucket.objects[self.key] = bytearray().join(parts), bucket.now()
            bucket.uploads.pop(self.key, None)
        return self.respond(201)
