"""An in-memory S3 bucket with fault injection.

One `Bucket` can have several endpoints, so that each node of a cluster can see different faults:

    bucket = Bucket()
    with bucket.endpoint() as endpoint:
        server = Millrace(tmp_path / "data", driver, ["--tier", bucket.URL])
        server.environment = endpoint.environment
        endpoint.intercept = lambda request: request.operation == "DELETE" and request.fail(403, "AccessDenied")
"""

import email.utils
import http.server
import re
import threading
import time
import urllib.parse
from xml.sax.saxutils import escape, unescape

from harness.servers.millrace_process import free_port

READ_BYTES = 64 << 10


class Bucket:
    """The stored objects: `objects` maps each key to its content and its modification time."""

    URL = "s3://bucket/tier"

    def __init__(self):
        self.objects = {}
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

    def __init__(self, bucket, host):
        self.bucket = bucket
        self.host, self.port = host, free_port()
        self.environment = {
            "AWS_ENDPOINT": f"http://{host}:{self.port}",
            "AWS_ALLOW_HTTP": "true",
            "AWS_REGION": "us-east-1",
            "AWS_ACCESS_KEY_ID": "key",
            "AWS_SECRET_ACCESS_KEY": "secret",
        }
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
        # The operation and key of every request so far.
        self.requests = []
        self._server = None

    def __enter__(self):
        self._server = _Server((self.host, self.port), Request)
        self._server.endpoint = self
        threading.Thread(target=self._server.serve_forever, args=(0.05,), daemon=True).start()
        return self

    def __exit__(self, *_):
        self._server.shutdown()
        self._server.server_close()


class _Server(http.server.ThreadingHTTPServer):
    request_queue_size = 256

    def handle_error(self, *_):
        """Ignores clients that are killed in the middle of a request."""


class Request(http.server.BaseHTTPRequestHandler):
    """One request, with its `operation` (GET, HEAD, PUT, DELETE or LIST), `key`, `query` and `body`."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def respond(self, status, body=b"", headers=None):
        body = body.encode() if isinstance(body, str) else body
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

    def log_message(self, *_):
        pass

    def _serve(self):
        endpoint, url = self.server.endpoint, urllib.parse.urlsplit(self.path)
        self.query = dict(urllib.parse.parse_qsl(url.query, keep_blank_values=True))
        self.key = self.query.get("prefix") or urllib.parse.unquote(url.path).lstrip("/").partition("/")[2]
        self.operation = "LIST" if "list-type" in self.query else "DELETE" if "delete" in self.query else self.command
        self.body = self._read_body(endpoint)
        endpoint.requests.append((self.operation, self.key))
        if not endpoint.intercept(self):
            handlers = {
                "GET": self._get,
                "HEAD": self._get,
                "PUT": self._put,
                "DELETE": self._delete,
                "LIST": self._list,
            }
            handlers.get(self.operation, lambda _: self.fail(501, "NotImplemented"))(endpoint)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = _serve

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
        is_conditional = endpoint.enforces_conditions and self.headers.get("If-None-Match") == "*"
        with bucket.lock:
            is_conflict = is_conditional and self.key in bucket.objects
            if not is_conflict:
                bucket.objects[self.key] = self.body, bucket.now()
        return self.fail(412, "PreconditionFailed") if is_conflict else self.respond(200)

    def _get(self, endpoint):
        data, modified = endpoint.bucket.objects.get(self.key, (None, 0))
        if data is None:
            return self.fail(404, "NoSuchKey")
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
        prefix, delimiter = self.query.get("prefix", ""), self.query.get("delimiter")
        after = self.query.get("continuation-token") or self.query.get("start-after", "")
        with endpoint.bucket.lock:
            objects = {key: value for key, value in endpoint.bucket.objects.items() if key.startswith(prefix)}
        entries = {}
        for key, (data, modified) in objects.items():
            if delimiter and delimiter in key[len(prefix) :]:
                folder = key[: key.index(delimiter, len(prefix)) + 1]
                entries[folder] = f"<CommonPrefixes><Prefix>{escape(folder)}</Prefix></CommonPrefixes>"
            else:
                date = time.strftime("%Y-%m-%dT%H:%M:%S.000Z", time.gmtime(modified))
                fields = f"<Key>{escape(key)}</Key><Size>{len(data)}</Size><LastModified>{date}</LastModified>"
                entries[key] = f"<Contents>{fields}</Contents>"
        keys, is_truncated = endpoint.edit_listing(self, sorted(key for key in entries if key > after))
        page = f"<IsTruncated>{str(is_truncated).lower()}</IsTruncated>" + "".join(entries[key] for key in keys)
        return self.respond(200, f"<ListBucketResult>{page}</ListBucketResult>")
