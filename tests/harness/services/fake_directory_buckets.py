"""S3 Express One Zone: three directory buckets, each with its zonal endpoint.

The name of a directory bucket determines its host. The clients therefore get a proxy on a loopback port, which serves
those hosts itself, with its own certificate. It opens no connection, and refuses every other host.

    with DirectoryBuckets(tmp_path) as zones:
        server = Millrace(tmp_path / "data", driver, ["--tier", Bucket.URL, "--tier-express", zones.urls])
        server.environment = endpoint.environment | zones.environment

The rules are those of https://docs.aws.amazon.com/AmazonS3/latest/API/API_CreateSession.html and, for listings,
https://docs.aws.amazon.com/AmazonS3/latest/API/API_ListObjectsV2.html. The statuses and codes for a broken rule are
assumptions.
"""

import contextlib
import hashlib
import pathlib
import re
import ssl
import time
import uuid
from typing import Self

from harness.services.certificate_authority import Authority
from harness.services.fake_s3 import Bucket, Endpoint, Request

REGION = "us-east-1"
ZONES = ["use1-az4", "use1-az5", "use1-az6"]
SESSION_SECONDS = 5 * 60


class DirectoryBuckets:
    """The proxy and its `endpoints`, one for each zone. They listen inside a `with` block."""

    def __init__(self, folder: pathlib.Path, name: str = "express") -> None:
        self.endpoints = [ZonalEndpoint(name, zone) for zone in ZONES]
        # The value of `--tier-express`.
        self.urls = ",".join(f"s3://{endpoint.name}/journals" for endpoint in self.endpoints)
        authority = Authority(folder, "zones")
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.tls.load_cert_chain(*authority.issue("s3", [f"DNS:{each.hostname}" for each in self.endpoints]))
        self._proxy = Endpoint(Bucket(), request_class=ProxyRequest)
        self._proxy.zones = self
        self.environment = {
            "AWS_PROXY_URL": self._proxy.environment["AWS_ENDPOINT"],
            "AWS_PROXY_EXCLUDES": "127.0.0.1",
            "AWS_REGION": REGION,
            "AWS_ACCESS_KEY_ID": "key",
            "AWS_SECRET_ACCESS_KEY": "secret",
            "SSL_CERT_FILE": str(authority.cert),
        }
        self._stack = contextlib.ExitStack()

    @property
    def violations(self) -> list[str]:
        return [violation for endpoint in [self._proxy, *self.endpoints] for violation in endpoint.violations]

    def __enter__(self) -> Self:
        for endpoint in [*self.endpoints, self._proxy]:
            self._stack.enter_context(endpoint)
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()


class ZonalEndpoint(Endpoint):
    """The endpoint of one directory bucket. `sessions` maps each token to the time at which it expires."""

    def __init__(self, name: str, zone: str) -> None:
        super().__init__(Bucket(), request_class=ZonalRequest)
        self.name = f"{name}--{zone}--x-s3"
        # Requests must use this virtual host. Neither the regional endpoint nor the path style is supported.
        self.hostname = f"{self.name}.s3express-{zone}.{REGION}.amazonaws.com"
        self.sessions: dict[str, float] = {}


class ProxyRequest(Request):
    def do_CONNECT(self) -> None:
        proxy = self.server.endpoint
        self.operation = "CONNECT"
        self.key = self.path
        self.is_response_lost = False
        self.close_connection = True
        endpoint = next((each for each in proxy.zones.endpoints if self.path == f"{each.hostname}:443"), None)
        if endpoint is None:
            self.refuse("not a zonal endpoint", 403, "AccessDenied")
            return
        self.send_response(200)
        self.end_headers()
        with proxy.zones.tls.wrap_socket(self.connection.dup(), server_side=True) as connection:
            endpoint.serve_connection(connection)

    def _enforce_rules(self, endpoint: Endpoint) -> bool:
        return self.refuse("sent without TLS", 403, "AccessDenied")


class ZonalRequest(Request):
    """A request to a directory bucket, which has the additional operation CREATE_SESSION."""

    PAGE_ENTRIES_MAX = 10

    def _key(self, path: str) -> str:
        return path

    def _operation(self) -> str:
        return "CREATE_SESSION" if "session" in self.query else super()._operation()

    def _handlers(self) -> dict:
        return super()._handlers() | {"CREATE_SESSION": self._create_session}

    def _enforce_rules(self, endpoint: ZonalEndpoint) -> bool:
        scope = re.search(r"Credential=([^/]+)/\d+/([^/]+)/", self.headers.get("Authorization", ""))
        if not scope or scope[2] != REGION:
            return self.refuse("not signed for the bucket's region", 400, "AuthorizationHeaderMalformed")
        token = self.headers.get("x-amz-s3session-token")
        if self.operation == "CREATE_SESSION":
            return token is not None and self.refuse("a session cannot extend itself", 403, "AccessDenied")
        # The credentials of a session are valid for one bucket, and for five minutes.
        if token not in endpoint.sessions or scope[1] != f"key-{token}":
            return self.refuse("no session of this bucket", 403, "AccessDenied")
        if time.monotonic() > endpoint.sessions[token]:
            return self.refuse("the session has expired", 400, "ExpiredToken")
        if self.operation == "LIST":
            is_folder = self.query.get("prefix", "/").endswith("/") and self.query.get("delimiter", "/") == "/"
            if not is_folder or "start-after" in self.query:
                return self.refuse("only whole folders can be listed", 400, "InvalidRequest")
        return False

    def _order(self, key: str) -> bytes:
        """Listings are not in lexicographical order."""
        return hashlib.sha256(key.encode()).digest()

    def _create_session(self, endpoint: ZonalEndpoint) -> bool:
        token = uuid.uuid4().hex
        endpoint.sessions[token] = time.monotonic() + SESSION_SECONDS
        expiration = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + SESSION_SECONDS))
        credentials = (
            f"<SessionToken>{token}</SessionToken><AccessKeyId>key-{token}</AccessKeyId>"
            f"<SecretAccessKey>secret</SecretAccessKey><Expiration>{expiration}</Expiration>"
        )
        return self.respond(200, f"<CreateSessionResult><Credentials>{credentials}</Credentials></CreateSessionResult>")
