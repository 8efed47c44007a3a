"""An HTTP/1.1 proxy that occasionally injects a consistency violation.

- `drop`: the proxy does not forward an append, but returns a plausible ack.
- `duplicate`: the proxy forwards an append twice and returns the second ack.
- `stale`: the proxy responds to a check-tail request with a tail that is at least one second old.
"""

import http.client
import http.server
import threading
import time

import raw_http

FAULTS = ["drop", "duplicate", "stale"]


class InconsistentProxy:
    """Listens on a free loopback port until closed.

    Injects the fault `times` times, after `after` eligible requests.
    """

    def __init__(self, target, fault, after=30, times=1):
        assert fault in FAULTS
        self.upstream = raw_http.host_and_port(target)
        self.fault = fault
        self.lock = threading.Lock()
        self.countdown = after
        self.times = times
        self.old_tails = {}
        proxy = self

        class Handler(http.server.BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def setup(self):
                super().setup()
                self.connection.setsockopt(6, 1, 1)  # TCP_NODELAY
                self.upstream_connection = http.client.HTTPConnection(*proxy.upstream, timeout=30)

            def finish(self):
                self.upstream_connection.close()
                super().finish()

            def do_any(self):
                body = self.rfile.read(int(self.headers.get("content-length") or 0))
                status, headers, body = proxy.handle(
                    self.upstream_connection, self.command, self.path, dict(self.headers), body
                )
                self.send_response_only(status)
                self.send_header("content-type", headers.get("content-type", "application/json"))
                self.send_header("content-length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

            do_GET = do_POST = do_PUT = do_DELETE = do_any

            def log_message(self, *_):
                pass

        self.server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.server.daemon_threads = True
        # Ignore broken connections on either side.
        self.server.handle_error = lambda *_: None
        self.target = f"http://127.0.0.1:{self.server.server_address[1]}"
        threading.Thread(target=self.server.serve_forever, daemon=True).start()

    def close(self):
        self.server.shutdown()
        self.server.server_close()

    def handle(self, upstream_connection, method, path, headers, body):
        headers = {name: value for name, value in headers.items() if name.lower() != "host"}

        def forward():
            response = raw_http.request_on(upstream_connection, method, path, headers, body)
            return response.status, response.headers, response.body

        is_append = method == "POST" and path.endswith("/records")
        is_tail = method == "GET" and path.endswith("/records/tail")
        if self.fault == "stale" and is_tail:
            actual = forward()
            with self.lock:
                tails = self.old_tails.setdefault(path, [])
                tails.append((time.monotonic(), actual))
                old = [response for at, response in tails if at < time.monotonic() - 1 and response[2] != actual[2]]
            return old[-1] if old and self.should_inject() else actual
        if is_append and self.fault in ("drop", "duplicate"):
            fields = raw_http.message(body)
            # Skip conditional appends, for which the fault would only cause a rejection.
            if not {2, 3} & set(fields) and self.should_inject():
                if self.fault == "duplicate":
                    forward()
                    return forward()
                tail = raw_http.request_on(upstream_connection, "GET", path + "/tail", headers).json()["tail"]
                start = raw_http.number(1, tail["seq_num"]) + raw_http.number(2, tail["timestamp"])
                end = raw_http.number(1, tail["seq_num"] + len(fields[1])) + raw_http.number(2, tail["timestamp"])
                ack = (
                    raw_http.proto_bytes_field(1, start)
                    + raw_http.proto_bytes_field(2, end)
                    + raw_http.proto_bytes_field(3, end)
                )
                return 200, {"content-type": "application/protobuf"}, ack
        return forward()

    def should_inject(self):
        with self.lock:
            self.countdown -= 1
            if self.countdown >= 0 or self.times == 0:
                return False
            self.times -= 1
            return True
