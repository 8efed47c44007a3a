"""Proxies between a client and a server: one that disturbs TCP connections, and two that fail single calls."""

import collections
import concurrent.futures
import contextlib
import http.client
import http.server
import itertools
import json
import socket
import socketserver
import struct
import threading
import time

import grpc
import h2.config
import h2.connection
import h2.events

from harness.clients.official_clients import GRPC_LANGUAGES
from harness.protocols.grpc_client import plain
from harness.protocols.raw_http import host_and_port, message, number, proto_bytes_field

Call = collections.namedtuple("Call", "method metadata time")

# The gRPC method that corresponds to an HTTP method and the last segment of its path.
HTTP_CALLS = {
    "POST commit": "Commit",
    "GET records": "ReadSession",
    "GET subscription": "Subscribe",
    "POST access-tokens": "IssueAccessToken",
    "POST seek": "SeekConsumer",
    "POST lease": "AcquireLease",
    "DELETE lease": "ReleaseLease",
    "POST clear": "ClearEpoch",
    "GET health": "Ping",
}
# The same for a path that ends with a name, by the segment before that.
HTTP_CALLS_BY_NAME = {
    "DELETE access-tokens": "RevokeAccessToken",
    "DELETE basins": "DeleteBasin",
    "DELETE consumers": "DeleteConsumer",
    "DELETE streams": "DeleteStream",
    "PATCH streams": "ReconfigureStream",
}
# By the server's error code, or by the gRPC status of a proxy.
HTTP_STATUSES = {
    "authn": 401,
    "permission_denied": 403,
    "outcome_unknown": 409,
    "session_expired": 409,
    "fencing_token_mismatch": 412,
    "rate_limited": 429,
    "hot_server": 502,
    grpc.StatusCode.UNIMPLEMENTED: 404,
    grpc.StatusCode.CANCELLED: 408,
    grpc.StatusCode.OUT_OF_RANGE: 413,
    grpc.StatusCode.RESOURCE_EXHAUSTED: 429,
    grpc.StatusCode.INTERNAL: 500,
    grpc.StatusCode.UNKNOWN: 502,
    grpc.StatusCode.UNAVAILABLE: 503,
    grpc.StatusCode.DEADLINE_EXCEEDED: 504,
}


class Relay:
    """A TCP proxy for the server at `target`. The rates apply to each connection."""

    def __init__(self, target, upload_bytes_per_second=None, download_bytes_per_second=None):
        scheme, _, address = target.partition("://")
        host, _, port = address.partition(":")
        self._upstream = (host, int(port))
        self._upload_rate = upload_bytes_per_second
        self._download_rate = download_bytes_per_second
        self._listener = socket.create_server(("127.0.0.1", 0))
        if upload_bytes_per_second:
            # A slow link holds few bytes, unlike the default buffer.
            self._listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 32 << 10)
        self.target = f"{scheme}://127.0.0.1:{self._listener.getsockname()[1]}"
        # Connections are numbered. Those below these numbers have the fault.
        self._accepted = self._dropping_below = self._silent_below = 0
        self._clients = []
        self._flowing = threading.Event()
        self._flowing.set()
        self.uploaded_bytes = 0

    @property
    def connections_count(self):
        """The number of connections so far."""
        return self._accepted

    def drop_responses(self):
        """Closes each open connection at its next response."""
        self._dropping_below = self._accepted

    def reset_connections(self):
        """Sends a TCP reset to the client of each open connection."""
        while self._clients:
            with contextlib.suppress(OSError):
                client = self._clients.pop()
                client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                # This wakes the socket's reader, which closes it.
                client.shutdown(socket.SHUT_RD)

    def silence_connections(self):
        """Discards the data of each open connection without closing it, like a NAT gateway that has lost its flows."""
        self._silent_below = self._accepted

    @contextlib.contextmanager
    def stalled(self):
        """Holds back the data of all connections, including new ones, and delivers it afterwards."""
        self._flowing.clear()
        try:
            yield
        finally:
            self._flowing.set()

    def __enter__(self):
        threading.Thread(target=self._accept, daemon=True).start()
        return self

    def __exit__(self, *_):
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self):
        with contextlib.suppress(OSError):
            while True:
                client = self._listener.accept()[0]
                try:
                    upstream = socket.create_connection(self._upstream)
                except ConnectionError:
                    client.close()
                    continue
                self._clients.append(client)
                index = self._accepted
                self._accepted += 1
                for arguments in ((index, client, upstream, False), (index, upstream, client, True)):
                    threading.Thread(target=self._carry, args=arguments, daemon=True).start()

    def _carry(self, index, sender, receiver, is_response):
        rate = self._download_rate if is_response else self._upload_rate
        with sender, contextlib.suppress(OSError):
            receiver.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := sender.recv(8 << 10 if rate else 64 << 10):
                self._flowing.wait()
                if not is_response:
                    self._note_upload(data)
                if is_response and index < self._dropping_below:
                    break
                if index >= self._silent_below:
                    receiver.sendall(data)
                if rate:
                    time.sleep(len(data) / rate)
            receiver.shutdown(socket.SHUT_RDWR)

    def _note_upload(self, data):
        self.uploaded_bytes += len(data)


class RecordingRelay(Relay):
    """A relay that keeps what its clients have sent in `uploaded`."""

    def __init__(self, target):
        super().__init__(target)
        self.uploaded = bytearray()

    def _note_upload(self, data):
        super()._note_upload(data)
        self.uploaded.extend(data)


class _Scripts:
    """The calls of a scripted proxy, which causes failures that are hard to cause in a real server.

    Each key names a gRPC method, and has the steps for its first calls. Later calls are forwarded. A step gets the
    call's context and a function that forwards the call, and returns the responses. `AppendSession` counts as `Append`.
    """

    def __init__(self, scripts):
        self.calls = []
        self._scripts = {method: iter(steps) for method, steps in scripts.items()}

    def calls_of(self, method):
        return [call for call in self.calls if call.method == method]

    def next_step(self, method, metadata):
        self.calls.append(Call(method, metadata, time.monotonic()))
        return next(self._scripts.get(method, iter(())), lambda _, forward: forward())


class ScriptedProxy(_Scripts, grpc.GenericRpcHandler):
    """A gRPC proxy for the server at `target`. Each entry of `AppendMany` counts as a call of `Append` or `Locate`."""

    def __init__(self, target, **scripts):
        super().__init__(scripts)
        # The response headers of each later call of `AppendMany`.
        self.announcements = []
        # The `timeout_ms` of each entry that appends.
        self.timeouts_ms = []
        self._channel = plain(target)
        self._server = grpc.server(concurrent.futures.ThreadPoolExecutor(16), handlers=[self])
        self.address = f"127.0.0.1:{self._server.add_insecure_port('127.0.0.1:0')}"
        self.target = f"http://{self.address}"

    def service(self, details):
        method = details.method.rpartition("/")[2].replace("AppendSession", "Append")
        metadata = dict(details.invocation_metadata)
        step = self.next_step(method, metadata)

        def handle(requests, context):
            def forward():
                if method == "AppendMany":
                    return self._run_entries(requests, context, metadata)
                options = [pair for pair in metadata.items() if pair[0] == "millrace-fail-on-gap"]
                responses = self._channel.stream_stream(details.method)(requests, metadata=options)
                context.add_callback(responses.cancel)
                return responses

            try:
                yield from step(context, forward)
            except grpc.RpcError as error:
                context.set_trailing_metadata(error.trailing_metadata())
                context.abort(error.code(), error.details())

        return grpc.stream_stream_rpc_method_handler(handle)

    def _run_entries(self, requests, context, metadata):
        """Runs one entry at a time."""
        if self.announcements:
            context.send_initial_metadata(self.announcements)
        for request in requests:
            for encoded in message(request)[1]:
                entry = _GrpcEntry(self._channel, context, encoded)
                if entry.method == "Append":
                    self.timeouts_ms.append(entry.timeout_ms)
                yield proto_bytes_field(1, entry.run(self.next_step(entry.method, metadata)))

    def __enter__(self):
        self._server.start()
        return self

    def __exit__(self, *_):
        self._server.stop(0).wait()
        self._channel.close()


class _GrpcEntryError(Exception):
    """Has an encoded `EntryError`."""


class _GrpcEntry:
    """The context of a step for an entry of `AppendMany`. A refusal fails the entry, and `abort` its whole call."""

    # An entry and its result use the same numbers for these fields.
    ID, APPEND, LOCATE, ERROR = 1, 2, 3, 4
    TIMEOUT = 6

    def __init__(self, channel, context, encoded):
        fields = message(encoded)
        self.abort = context.abort
        self.method = "Append" if self.APPEND in fields else "Locate"
        self.timeout_ms = fields.get(self.TIMEOUT, [0])[0]
        self._operation = self.APPEND if self.APPEND in fields else self.LOCATE
        self._id = number(self.ID, fields.get(self.ID, [0])[0])
        self._request = proto_bytes_field(1, encoded)
        self._call = channel.unary_unary("/millrace.v1.RecordService/AppendMany")

    def run(self, step):
        """Returns the encoded result."""
        try:
            (response,) = step(self, self._forward)
        except _GrpcEntryError as error:
            return self._id + proto_bytes_field(self.ERROR, error.args[0])
        return self._id + proto_bytes_field(self._operation, response)

    def _forward(self):
        result = message(message(self._call(self._request))[1][0])
        if self.ERROR in result:
            raise _GrpcEntryError(result[self.ERROR][0])
        yield result[self._operation][0]


class ScriptedHttpProxy(_Scripts):
    """An HTTP proxy for the server at `target`. A step's response is a whole body, or one server-sent event.

    A multiplexed append counts as `Append` if it has any append, and otherwise as `Locate`.
    """

    def __init__(self, target, **scripts):
        super().__init__(scripts)
        self.upstream = host_and_port(target)
        self._server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), _HttpCall)
        self._server.proxy = self
        self.target = f"http://127.0.0.1:{self._server.server_port}"

    def __enter__(self):
        threading.Thread(target=self._server.serve_forever, args=[0.02], daemon=True).start()
        return self

    def __exit__(self, *_):
        self._server.shutdown()
        self._server.server_close()


class _HttpCall(http.server.BaseHTTPRequestHandler):
    """The context of a step. Each call has its own connection."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    _has_started = False

    def abort(self, status, text):
        """Fails like a proxy. Once the response has started, that can only cut it off."""
        if not self._has_started:
            self._head = (HTTP_STATUSES[status], {"content-type": "text/plain"})
            self._send(text.encode(), b"")
        raise ConnectionAbortedError

    def refuse(self, code, retry_after_ms):
        """Fails like the server."""
        fields = {code: "scripted"} if code == "fencing_token_mismatch" else {"code": code, "message": "scripted"}
        if self.entries and code != "authn":
            self._refuse_entries({"status": HTTP_STATUSES[code], "error": fields, "retry_after_ms": retry_after_ms})
        body = json.dumps(fields).encode()
        delay = {"retry-after-ms": retry_after_ms} if retry_after_ms else {}
        self._head = (HTTP_STATUSES[code], {"content-type": "application/json", **delay})
        self._send(b"event: error\ndata: %s\n\n" % body if self._has_started else body, b"")
        raise ConnectionAbortedError

    def do_POST(self):
        self.close_connection = True
        self.body = self.rfile.read(int(self.headers.get("content-length", 0)))
        headers = {name.lower(): value for name, value in self.headers.items() if name.lower() != "host"}
        *_, collection, resource = self.path.partition("?")[0].split("/")
        method = HTTP_CALLS.get(f"{self.command} {resource}") or HTTP_CALLS_BY_NAME.get(f"{self.command} {collection}")
        self.entries = json.loads(self.body)["entries"] if resource == "appends" else []
        if self.entries:
            method = "Append" if any("append" in entry for entry in self.entries) else "Locate"
        step = self.server.proxy.next_step(method, headers)
        with contextlib.suppress(OSError, http.client.HTTPException):
            for response in step(self, lambda: self._forward(self.body, headers)):
                if response:
                    self._send(response)
            self._send(b"")

    do_GET = do_PUT = do_PATCH = do_DELETE = do_POST

    def _refuse_entries(self, result):
        self._head = (200, {"content-type": "application/x-ndjson"})
        self._send(*(json.dumps({"id": entry["id"], **result}).encode() + b"\n" for entry in self.entries), b"")
        raise ConnectionAbortedError

    def _forward(self, body, headers):
        with contextlib.closing(http.client.HTTPConnection(*self.server.proxy.upstream)) as connection:
            connection.request(self.command, self.path, body, headers | {"accept-encoding": "identity"})
            response = connection.getresponse()
            names = ("content-type", "millrace-feature-level", "millrace-stream-id", "retry-after-ms")
            self._head = (response.status, {name: value for name, value in response.getheaders() if name in names})
            if response.headers.get_content_type() != "text/event-stream":
                yield response.read()
                return
            while event := b"".join(itertools.takewhile(bytes.strip, response)):
                # A keepalive comment does not count as the first response.
                if self._has_started or not event.startswith(b":"):
                    yield event + b"\n"

    def _send(self, *chunks):
        """An empty chunk ends the response."""
        if not self._has_started:
            self._has_started = True
            status, headers = self._head
            self.send_response_only(status)
            for name, value in (headers | {"transfer-encoding": "chunked", "connection": "close"}).items():
                self.send_header(name, value)
            self.end_headers()
        self.wfile.write(b"".join(b"%x\r\n%s\r\n" % (len(chunk), chunk) for chunk in chunks))


class _TooLargeHandler(socketserver.BaseRequestHandler):
    def handle(self):
        connection = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False))
        connection.initiate_connection()
        with contextlib.suppress(OSError):
            while data := self.request.recv(64 << 10):
                for event in connection.receive_data(data):
                    if isinstance(event, h2.events.RequestReceived):
                        connection.send_headers(event.stream_id, [(":status", "413"), ("content-type", "text/html")])
                        connection.send_data(event.stream_id, b"<html>Too Large</html>", end_stream=True)
                self.request.sendall(connection.data_to_send())


@contextlib.contextmanager
def too_large_proxy(language, target):
    """Yields the URL of a proxy that rejects appends with the HTTP status 413, which gRPC's library cannot send."""
    if language not in GRPC_LANGUAGES:
        with ScriptedHttpProxy(target, Append=itertools.repeat(proxy_error(grpc.StatusCode.OUT_OF_RANGE))) as proxy:
            yield proxy.target
        return
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), _TooLargeHandler) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, args=[0.02], daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()


def scripted_proxy(language, target, **scripts):
    """Returns a proxy for the protocol of this language's client."""
    return (ScriptedProxy if language in GRPC_LANGUAGES else ScriptedHttpProxy)(target, **scripts)


def refusal(code, retryable=False, retry_after_ms=0):
    """Returns a step that fails like the server, without any effect."""
    detail = proto_bytes_field(1, code.encode()) + number(2, 1) + number(3, retryable) + number(4, retry_after_ms)
    packed = proto_bytes_field(1, b"type.googleapis.com/millrace.v1.ErrorDetail") + proto_bytes_field(2, detail)
    status = grpc.StatusCode.RESOURCE_EXHAUSTED if retry_after_ms else grpc.StatusCode.ABORTED
    head = number(1, status.value[0]) + proto_bytes_field(2, b"scripted")

    def step(context, _):
        if isinstance(context, _HttpCall):
            context.refuse(code, retry_after_ms)
        if isinstance(context, _GrpcEntry):
            raise _GrpcEntryError(head + proto_bytes_field(3, detail))
        context.set_trailing_metadata([("grpc-status-details-bin", head + proto_bytes_field(3, packed))])
        context.abort(status, "scripted")

    return step


def proxy_error(status):
    """Returns a step that fails like a proxy, with a status that has no detail."""
    return lambda context, _: context.abort(status, "scripted")


def lost_response(context, forward):
    """A step in which the server handles the first request, but the client gets an error."""
    next(forward())
    context.abort(grpc.StatusCode.UNAVAILABLE, "scripted")


def after_first_response(step):
    """Returns a step that forwards one response, and continues the same call with `step`."""

    def both(context, forward):
        responses = forward()
        yield next(responses)
        yield from step(context, lambda: responses)

    return both


def trimmed_event(context, forward):
    """A step of a subscription that reports the records 3 and 4 of the stream `s` as trimmed, and then continues."""
    if isinstance(context, _HttpCall):
        fields = {"stream": "s", "stream_id": "1", "start_seq_num": 3, "end_seq_num": 5}
        yield f"event: trimmed\ndata: {json.dumps(fields)}\n\n".encode()
    else:
        yield proto_bytes_field(1, b"s") + number(2, 1) + proto_bytes_field(5, number(1, 3) + number(2, 5))
    yield from forward()


def end_of_call(*_):
    """A step that ends the call with the status OK."""
    return []
