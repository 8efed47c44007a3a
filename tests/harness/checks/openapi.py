"""Validates responses and request bodies against the document at `/openapi.json`.

Responses are checked more strictly than the document requires: an object must not have undocumented keys.
"""

import copy
import gzip
import json
import re

import jsonschema
import referencing
import referencing.jsonschema
import zstandard

from harness.protocols import raw_http

METHODS = ("get", "put", "post", "patch", "delete")
# Standard HTTP headers. Every other response header must be in the document.
HTTP_HEADERS = {
    "content-type",
    "content-length",
    "content-encoding",
    "transfer-encoding",
    "connection",
    "date",
    "vary",
    "allow",
}
LEGACY_APPEND = re.compile(r"/v1/[a-z0-9-]{8,48}/[^/]*")
CORS_HEADERS = ("access-control-",)


class Document:
    """The OpenAPI document of one server."""

    def __init__(self, target):
        response = raw_http.request(target, "GET", "/openapi.json")
        assert response.status == 200 and response.headers["content-type"] == "application/json", response
        self.value = response.json()
        self.responses = _validators(_closed(self.value))
        self.requests = _validators(self.value)

    def operations(self):
        """`{(METHOD, path template): operation}`."""
        return {
            (method.upper(), path): item[method]
            for path, item in self.value["paths"].items()
            for method in METHODS
            if method in item
        }

    def codes(self):
        return self.value["components"]["schemas"]["Error"]["properties"]["code"]["enum"]

    def template(self, path):
        """Returns the template that matches `path`, or None. Ignores the query, and prefers literal segments."""
        segments = path.split("?")[0].split("/")
        found = []
        for template in self.value["paths"]:
            parts = template.split("/")
            if len(parts) == len(segments) and all(p == s or p.startswith("{") for p, s in zip(parts, segments)):
                found.append((template.count("{"), template))
        best = min(found)[1] if found else None
        # `/v1/{basin}/{stream}` matches only paths outside the named resources.
        if best == "/v1/{basin}/{stream}" and segments[2] in (
            "basins",
            "streams",
            "metrics",
            "access-tokens",
            "locations",
        ):
            return None
        return best

    def check(self, method, path, response):
        """Asserts that the document describes this response.

        Returns `(method, template, status, media type)`, or None if the request matches no operation.
        """
        if method == "HEAD":
            # HEAD is documented only in prose: it returns the GET response without the body.
            assert not response.body, response
            return None
        if path.startswith("/console/"):
            # The files of the web console are not part of the API.
            return None
        is_legacy_append = method == "POST" and LEGACY_APPEND.fullmatch(path)
        template = "/v1/{basin}/{stream}" if is_legacy_append else self.template(path)
        operation = self.value["paths"].get(template, {}).get(method.lower())
        if operation is None:
            if method != "OPTIONS":
                assert response.status in (404, 405) and response.code in ("not_found", "method_not_allowed"), response
            return None
        where = f"{method} {path}: {response}"
        documented = operation["responses"].get(str(response.status))
        assert documented, f"the document has no {response.status} for {where}"
        self._check_headers(documented.get("headers", {}), response, where)
        media_type = response.headers.get("content-type", "").split(";")[0] or None
        if media_type is None:
            assert "content" not in documented and not response.body, where
        else:
            assert media_type in documented.get("content", {}), f"the document has no {media_type} for {where}"
        if media_type in ("application/json", "application/x-ndjson"):
            pointer = [
                "paths",
                template,
                method.lower(),
                "responses",
                str(response.status),
                "content",
                media_type,
                "schema",
            ]
            for text in [plain(response)] if media_type == "application/json" else plain(response).splitlines():
                _validate(self.responses(pointer), json.loads(text), where)
        return method, template, response.status, media_type

    def _check_headers(self, documented, response, where):
        for name in response.headers:
            known = name in HTTP_HEADERS or name in documented or name.startswith(CORS_HEADERS)
            assert known, f"the document has no header {name} for {where}"
        for name, header in documented.items():
            assert name in response.headers or not header.get("required"), f"{name} is missing: {where}"
            if name in response.headers:
                value = response.headers[name]
                jsonschema.validate(int(value) if header["schema"]["type"] == "integer" else value, header["schema"])

    def permits(self, method, template, body):
        """Returns whether the document permits this JSON request body."""
        pointer = ["paths", template, method.lower(), "requestBody", "content", "application/json", "schema"]
        return self.requests(pointer).is_valid(body)


class Witness:
    """Wraps `raw_http.request`, and checks every response against the document."""

    def __init__(self, document, request):
        self.document = document
        self.request = request
        self.seen = set()

    def __call__(self, target, method, path, headers=None, body=None, **options):
        response = self.request(target, method, path, headers, body, **options)
        self.seen.add(self.document.check(method, path, response))
        return response


def plain(response):
    """Returns the decompressed body."""
    coding = response.headers.get("content-encoding")
    if coding == "gzip":
        return gzip.decompress(response.body)
    if coding == "zstd":
        return zstandard.ZstdDecompressor().decompressobj().decompress(response.body)
    return response.body


def _closed(value):
    """Returns a copy that forbids additional properties. Parts of an `allOf` have no `type`, so they stay open."""
    if isinstance(value, list):
        return [_closed(item) for item in value]
    if not isinstance(value, dict):
        return value
    closed = {key: _closed(item) for key, item in value.items()}
    if closed.get("type") == "object" and "properties" in closed:
        closed.setdefault("additionalProperties", False)
    return closed


def _validators(document):
    """Returns a function that creates a validator for the schema at a JSON pointer into the document."""
    resource = referencing.Resource(copy.deepcopy(document), referencing.jsonschema.DRAFT202012)
    registry = referencing.Registry().with_resource("urn:openapi", resource)
    checker = jsonschema.FormatChecker(["date-time"])

    def at(pointer):
        escaped = "/".join(
            step.replace("~", "~0").replace("/", "~1").replace("{", "%7B").replace("}", "%7D") for step in pointer
        )
        schema = {"$ref": f"urn:openapi#/{escaped}"}
        return jsonschema.Draft202012Validator(schema, registry=registry, format_checker=checker)

    return at


def _validate(validator, body, where):
    error = jsonschema.exceptions.best_match(validator.iter_errors(body))
    assert error is None, f"{error.message} at {list(error.absolute_path)}; {where}"
