"""Proxies between a client and a server: one that disturbs TCP connections, and one that fails gRPC calls."""

import collections
import concurrent.futures
import contextlib
import socket
import threading
import time

import grpc

from grpc_client import plain
from raw_http import number, proto_bytes_field

Call = collections.namedtuple("Call", "method metadata time")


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
        self._drops_next = False

    @property
    def connections_count(self):
        """The number of connections so far."""
        return self._accepted

    def drop_responses(self):
        """Closes each open connection at its next response."""
        self._dropping_below = self._accepted

    def drop_next_response(self):
        """Closes the connection of the next response, even if it is not open yet."""
        self._drops_next = True

    def silence_connections(self):
        """Discards the data of each open connection without closing it, like a NAT gateway that has lost its flows."""
        self._silent_below = self._accepted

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
                upstream = socket.create_connection(self._upstream)
                index = self._accepted
                self._accepted += 1
                for arguments in ((index, client, upstream, False), (index, upstream, client, True)):
                    threading.Thread(target=self._carry, args=arguments, daemon=True).start()

    def _carry(self, index, sender, receiver, is_response):
        rate = self._download_rate if is_response else self._upload_rate
        with sender, contextlib.suppress(OSError):
            receiver.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := sender.recv(8 << 10 if rate else 64 << 10):
                if is_response and (self._drops_next or index < self._dropping_below):
                    self._drops_next = False
                    break
                if index >= self._silent_below:
                    receiver.sendall(data)
                if rate:
                    time.sleep(len(data) / rate)
            receiver.shutdown(socket.SHUT_RDWR)


class ScriptedProxy(grpc.GenericRpcHandler):
    """A gRPC proxy for the server at `target`, for failures that are hard to cause in a real server.

    Each keyword names a method, and has the steps for its first calls. Later calls are forwarded. A step gets the
    call's context and a function that forwards the call, and returns the responses. `AppendSession` counts as `Append`.
    """

    def __init__(self, target, **scripts):
        self.calls = []
        self._scripts = {method: iter(steps) for method, steps in scripts.items()}
        self._channel = plain(target)
        self._server = grpc.server(concurrent.futures.ThreadPoolExecutor(16), handlers=[self])
        self.address = f"127.0.0.1:{self._server.add_insecure_port('127.0.0.1:0')}"
        self.target = f"http://{self.address}"

    def calls_of(self, method):
        return [call for call in self.calls if call.method == method]

    def service(self, details):
        method = details.method.rpartition("/")[2].replace("AppendSession", "Append")
        self.calls.append(Call(method, dict(details.invocation_metadata), time.monotonic()))
        step = next(self._scripts.get(method, iter(())), lambda _, forward: forward())

        def handle(requests, context):
            def forward():
                responses = self._channel.stream_stream(details.method)(requests)
                context.add_callback(responses.cancel)
                return responses

            try:
                yield from step(context, forward)
            except grpc.RpcError as error:
                context.set_trailing_metadata(error.trailing_metadata())
                context.abort(error.code(), error.details())

        return grpc.stream_stream_rpc_method_handler(handle)

    def __enter__(self):
        self._server.start()
        return self

    def __exit__(self, *_):
        self._server.stop(0).wait()
        self._channel.close()


def refusal(code, retryable=False, retry_after_ms=0):
    """Returns a step that fails like the server, without any effect."""
    detail = proto_bytes_field(1, code.encode()) + number(2, 1) + number(3, retryable) + number(4, retry_after_ms)
    packed = proto_bytes_field(1, b"type.googleapis.com/millrace.v1.ErrorDetail") + proto_bytes_field(2, detail)
    status = grpc.StatusCode.RESOURCE_EXHAUSTED if retry_after_ms else grpc.StatusCode.ABORTED
    encoded = number(1, status.value[0]) + proto_bytes_field(2, b"scripted") + proto_bytes_field(3, packed)

    def step(context, _):
        context.set_trailing_metadata([("grpc-status-details-bin", encoded)])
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
    """Returns a step that forwards one response, and continues with `step`."""

    def both(context, forward):
        yield next(forward())
        yield from step(context, forward)

    return both


def end_of_call(*_):
    """A step that ends the call with the status OK."""
    return []
