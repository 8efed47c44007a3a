"""An in-memory S3 bucket with fault injection.

One `Bucket` can have several endpoints, so that each node of a cluster can see different faults:

    bucket = Bucket()
    with bucket.endpoint() as endpoint:
        server = Millrace(tmp_path / "data", driver, ["--tier", bucket.URL])
        server.environment = endpoint.environment
        endpoint.intercept = lambda request: request.operation == "DELETE" and request.fail(403, "AccessDenied")

`endpoint.faults` adds latency, throttling and lost requests (see `bucket_faults`). The modules
`fake_directory_buckets`, `fake_google` and `fake_azure` derive endpoints with the rules of those services.
"""

import contextlib
import dataclasses
import email.utils
import http.server
import re
import threading
import time
import urllib.parse
import uuid
from xml.sax.saxutils import escape, unescape

from harness.servers.millrace_process import free_port
from harness.services.bucket_faults import Faults

READ_BYTES = 64 << 10
# https://docs.aws.amazon.com/AmazonS3/latest/userguide/qfacts.html
PART_BYTES_MIN = 5 << 20


@dataclasses.dataclass
class Upload:
    """An unfinished multipart upload. `parts` maps the number of each part to its content."""

    key: str
    parts: dict = dataclasses.field(default_factory=dict)


class Bucket:
    """The stored objects: `objects` maps each key to its content and its modification time."""

    URL = "s3://bucket/tier"

    def __init__(self):
        self.objects = {}
        # The unfinished multipart uploads by their ID. No listing shows them, and they stay until they are aborted.
        self.uploads = {}
        # The keys of the conditional PUTs that are in progress, at endpoints with `reports_concurrent_writes`.
        self.keys_in_progress = set()
        self.lock = threading.Lock()
        # The clock for modification times.
        self.now = time.time

    def endpoint(self, host="127.0.0.1"):
        return Endpoint(self, host)

    def keys(self, part=""):
        """Returns the sorted keys that contain `part`."""
        with self.lock:
            return sorted(key for key in self.objects if part in key)


class Endpoint:
    """An HTTP server for a bucket. It listens inside a `with` block; the attributes below inject faults."""

    def __init__(self, bucket, host="127.0.0.1", request_class=None):
        self.bucket = bucket
        self.request_class = request_class or Request
        self.host, self.port = host, free_port()
        self.environment = {
            "AWS_ENDPOINT": f"http://{host}:{self.port}",
            "AWS_ALLOW_HTTP": "true",
            "AWS_REGION": "us-east-1",
            "AWS_ACCESS_KEY_ID": "key",
            "AWS_SECRET_ACCESS_KEY": "secret",
        }
        self.faults = Faults()
        # Called with each `Request` after its body is read. It may sleep, or respond itself and return True.
        self.intercept = lambda request: False
        # Called with each `Request` and the body of its response, before that is sent.
        self.on_response = lambda request, body: None
        # Called with a `Request` and the sorted keys of its listing. Returns the keys to list and `IsTruncated`.
        self.edit_listing = lambda request, keys: (keys, False)
        # Limits the speed of each upload.
        self.upload_bytes_per_second = None
        # If False, `If-None-Match: *` is ignored and existing objects are overwritten.
        self.enforces_conditions = True
        # If True, a conditional PUT of a missing object fails with 409 ConditionalRequestConflict while an earlier one
        # of its key is in progress, which includes a lost one until its client gives up. `faults.counts` counts it as
        # "conflicted". See If-None-Match in https://docs.aws.amazon.com/AmazonS3/latest/API/API_PutObject.html, which
        # leaves open which of the two fails.
        self.reports_concurrent_writes = False
        # The operation and key of every request so far.
        self.requests = []
        # A description of each request that broke a rule of the service, and was refused for that.
        self.violations = []
        self._server = None

    def __enter__(self):
        self._server = _Server((self.host, self.port), self.request_class)
        self._server.endpoint = self
        threading.Thread(target=self._server.serve_forever, args=(0.05,), daemon=True).start()
        return self

    def __exit__(self, *_):
        self._server.shutdown()
        self._server.server_close()

    def serve_connection(self, connection):
        """Serves the requests on a connection that another server has accepted."""
        self._server.finish_request(connection, connection.getpeername())


class _Server(http.server.ThreadingHTTPServer):
    request_queue_size = 256

    def handle_error(self, *_):
        """Ignores clients that are killed in the middle of a request."""


class Request(http.server.BaseHTTPRequestHandler):
    """One request, with its `operation`, `key`, `query` and `body`.

    The operations are GET, HEAD, PUT, DELETE and LIST, and START_UPLOAD, PUT_PART, COMPLETE_UPLOAD and ABORT_UPLOAD.
    """

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    # https://docs.aws.amazon.com/AmazonS3/latest/API/API_ListObjectsV2.html
    PAGE_ENTRIES_MAX = 1000

    def respond(self, status, body=b"", headers=None):
        body = body.encode() if isinstance(body, str) else body
        if self.is_response_lost:
            return True
        self.server.endpoint.on_response(self, body)
        self.send_response(status)
        for name, value in {"Content-Length": len(body), "ETag": '"0"', **(headers or {})}.items():
            self.send_header(name, str(value))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)
        return True

    def fail(self, status, code):
        return self.respond(status, f"<Error><Code>{code}</Code><Message>{code}</Message></Error>")

    def throttle(self):
        return self.fail(503, "SlowDown")

    def refuse(self, rule, status, code):
        """Fails a request that breaks a rule of the service, and records that."""
        self.server.endpoint.violations.append(f"{self.operation} {self.key}: {rule}")
        return self.fail(status, code)

    def log_message(self, *_):
        pass

    def _serve(self):
        endpoint, url = self.server.endpoint, urllib.parse.urlsplit(self.path)
        self.query = dict(urllib.parse.parse_qsl(url.query, keep_blank_values=True))
        self.is_response_lost = False
        self.body = self._read_body(endpoint)
        self.key = self.query.get("prefix") or self._key(urllib.parse.unquote(url.path).lstrip("/"))
        self.operation = self._operation()
        endpoint.requests.append((self.operation, self.key))
        with self._claim_key(endpoint):
            if not (endpoint.intercept(self) or endpoint.faults.apply(self) or self._enforce_rules(endpoint)):
                self._handlers().get(self.operation, lambda _: self.fail(501, "NotImplemented"))(endpoint)
            if self.is_response_lost:
                self.close_connection = True
                # This returns when the client closes the connection.
                self.rfile.read()

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = _serve

    @contextlib.contextmanager
    def _claim_key(self, endpoint):
        """Marks the key of a conditional PUT as in progress. Sets `is_concurrent` if another request has done so."""
        bucket = endpoint.bucket
        needs_claim = endpoint.reports_concurrent_writes and self.operation == "PUT" and self._is_conditional()
        with bucket.lock:
            self.is_concurrent = needs_claim and self.key in bucket.keys_in_progress
            has_claim = needs_claim and not self.is_concurrent
            if has_claim:
                bucket.keys_in_progress.add(self.key)
        try:
            yield
        finally:
            if has_claim:
                with bucket.lock:
                    bucket.keys_in_progress.remove(self.key)

    def _handlers(self):
        return {
            "GET": self._get,
            "HEAD": self._get,
            "PUT": self._put,
            "DELETE": self._delete,
            "LIST": self._list,
            "START_UPLOAD": self._start_upload,
            "PUT_PART": self._put_part,
            "COMPLETE_UPLOAD": self._complete_upload,
            "ABORT_UPLOAD": self._abort_upload,
        }

    def _enforce_rules(self, endpoint):
        """Responds and returns True if the service does not accept this request."""
        return False

    def _key(self, path):
        return path.partition("/")[2]

    def _is_conditional(self):
        return self.headers.get("If-None-Match") == "*"

    def _conflict(self):
        return self.fail(412, "PreconditionFailed")

    def _missing(self):
        return self.fail(404, "NoSuchKey")

    def _operation(self):
        if "uploadId" in self.query:
            return {"PUT": "PUT_PART", "POST": "COMPLETE_UPLOAD", "DELETE": "ABORT_UPLOAD"}.get(self.command)
        by_parameter = {"list-type": "LIST", "delete": "DELETE", "uploads": "START_UPLOAD"}
        return next((operation for name, operation in by_parameter.items() if name in self.query), self.command)

    def _read_body(self, endpoint):
        body = bytearray(int(self.headers.get("Content-Length", 0)))
        for offset in range(0, len(body), READ_BYTES):
            part = memoryview(body)[offset : offset + READ_BYTES]
            if self.rfile.readinto(part) != len(part):
                raise ConnectionError("the client closed the connection")
            if rate := endpoint.upload_bytes_per_second:
                time.sleep(len(part) / rate)
        return body

    def _put(self, endpoint):
        bucket = endpoint.bucket
        is_conditional = endpoint.enforces_conditions and self._is_conditional()
        with bucket.lock:
            is_conflict = is_conditional and self.key in bucket.objects
            if not is_conflict and not self.is_concurrent:
                bucket.objects[self.key] = self.body, bucket.now()
        if is_conflict:
            return self._conflict()
        if self.is_concurrent:
            endpoint.faults.counts["conflicted"] += 1
            return self.fail(409, "ConditionalRequestConflict")
        return self.respond(200)

    def _get(self, endpoint):
        data, modified = endpoint.bucket.objects.get(self.key, (None, 0))
        if data is None:
            return self._missing()
        headers = {"Last-Modified": email.utils.formatdate(modified, usegmt=True)}
        byte_range = re.fullmatch(r"bytes=(\d*)-(\d*)", self.headers.get("Range", ""))
        if not byte_range:
            return self.respond(200, data, headers)
        low, high = byte_range.groups()
        start = int(low) if low else max(0, len(data) - int(high))
        end = min(len(data), int(high) + 1) if low and high else len(data)
        if start >= end:
            return self.fail(416, "InvalidRange")
        headers["Content-Range"] = f"bytes {start}-{end - 1}/{len(data)}"
        return self.respond(206, memoryview(data)[start:end], headers)

    def _delete(self, endpoint):
        keys = [self.key] if self.key else re.findall(r"<Key>(.*?)</Key>", self.body.decode())
        with endpoint.bucket.lock:
            for key in keys:
                endpoint.bucket.objects.pop(unescape(key), None)
        deleted = "".join(f"<Deleted><Key>{key}</Key></Deleted>" for key in keys)
        return self.respond(204) if self.key else self.respond(200, f"<DeleteResult>{deleted}</DeleteResult>")

    def _list(self, endpoint):
        entries = self._entries(endpoint)
        after = self.query.get("continuation-token") or self.query.get("start-after")
        keys = [key for key in entries if not after or self._order(key) > self._order(after)]
        keys, is_truncated = endpoint.edit_listing(self, sorted(keys, key=self._order))
        page = ""
        if len(keys) > self.PAGE_ENTRIES_MAX:
            keys = keys[: self.PAGE_ENTRIES_MAX]
            is_truncated = True
            page = f"<NextContinuationToken>{escape(keys[-1])}</NextContinuationToken>"
        page += f"<IsTruncated>{str(is_truncated).lower()}</IsTruncated>" + "".join(entries[key] for key in keys)
        return self.respond(200, f"<ListBucketResult>{page}</ListBucketResult>")

    def _order(self, key):
        """Returns the value by which a listing sorts `key`."""
        return key

    def _entries(self, endpoint):
        """Returns the XML of each object and folder of this listing, by its name."""
        prefix, delimiter = self.query.get("prefix", ""), self.query.get("delimiter")
        with endpoint.bucket.lock:
            objects = {key: value for key, value in endpoint.bucket.objects.items() if key.startswith(prefix)}
        entries = {}
        for key, (data, modified) in objects.items():
            if delimiter and delimiter in key[len(prefix) :]:
                folder = key[: key.index(delimiter, len(prefix)) + 1]
                entries[folder] = self._folder_entry(escape(folder))
            else:
                entries[key] = self._object_entry(escape(key), len(data), modified)
        return entries

    def _folder_entry(self, name):
        return f"<CommonPrefixes><Prefix>{name}</Prefix></CommonPrefixes>"

    def _object_entry(self, name, size, modified):
        date = time.strftime("%Y-%m-%dT%H:%M:%S.000Z", time.gmtime(modified))
        return f"<Contents><Key>{name}</Key><Size>{size}</Size><LastModified>{date}</LastModified></Contents>"

    def _start_upload(self, endpoint):
        upload_id = uuid.uuid4().hex
        endpoint.bucket.uploads[upload_id] = Upload(self.key)
        result = f"<UploadId>{upload_id}</UploadId>"
        return self.respond(200, f"<InitiateMultipartUploadResult>{result}</InitiateMultipartUploadResult>")

    def _put_part(self, endpoint):
        upload = endpoint.bucket.uploads.get(self.query["uploadId"])
        if upload is None:
            return self.fail(404, "NoSuchUpload")
        upload.parts[int(self.query["partNumber"])] = self.body
        return self.respond(200)

    def _complete_upload(self, endpoint):
        bucket = endpoint.bucket
        upload = bucket.uploads.get(self.query["uploadId"])
        if upload is None:
            return self.fail(404, "NoSuchUpload")
        parts = [upload.parts.get(int(number)) for number in re.findall(rb"<PartNumber>(\d+)<", self.body)]
        if None in parts:
            return self.fail(400, "InvalidPart")
        if any(len(part) < PART_BYTES_MIN for part in parts[:-1]):
            return self.fail(400, "EntityTooSmall")
        with bucket.lock:
            bucket.objects[self.key] = bytearray().join(parts), bucket.now()
            bucket.uploads.pop(self.query["uploadId"], None)
        return self.respond(200, '<CompleteMultipartUploadResult><ETag>"0"</ETag></CompleteMultipartUploadResult>')

    def _abort_upload(self, endpoint):
        upload = endpoint.bucket.uploads.pop(self.query["uploadId"], None)
        return self.fail(404, "NoSuchUpload") if upload is None else self.respond(204)
