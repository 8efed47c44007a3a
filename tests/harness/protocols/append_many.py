"""Clients for the multiplexed append, over gRPC and HTTP."""

import json
import queue

import grpc
import pytest

from harness.protocols import grpc_client, raw_http


class Call:
    """An open call of AppendMany."""

    def __init__(self, target, token="ignored"):
        self.channel = grpc_client.plain(target)
        self.api = grpc_client.ReflectionClient(self.channel)
        self.requests = queue.SimpleQueue()
        caller = self.api.with_metadata(("authorization", f"Bearer {token}")).within(120)
        responses = caller.AppendMany(iter(self.requests.get, None))
        self.response_headers = responses.initial_metadata
        self.results = (result for response in responses for result in response.results)

    def append(self, stream, *ids):
        append = {"basin": stream.basin.name, "stream": stream.name, "records": [{"body": b"record"}]}
        self.send(*({"id": id, "append": append} for id in ids))

    def send(self, *entries):
        self.requests.put(self.api.types.AppendManyRequest(entries=entries))

    def final_error(self):
        with pytest.raises(grpc.RpcError) as caught:
            next(self.results)
        return grpc_client.detail(caught.value, self.api)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.requests.put(None)
        self.channel.close()


class Post(raw_http.Conversation):
    """A request to POST /v1/appends on its own connection. The ID of an entry is its index."""

    def __init__(self, target, entries):
        super().__init__(target)
        body = json.dumps({"entries": [{"id": id, **entry} for id, entry in enumerate(entries)]}).encode()
        self.send_head("POST", "/v1/appends", {"content-type": "application/json", "content-length": len(body)})
        self.socket.sendall(body)
        self.results = self._read_results()

    def _read_results(self):
        assert self.read_head() == 200, self.received_body()
        chunks = [self.received_body()] if "content-length" in self.headers else iter(self.read_chunk, None)
        rest = b""
        for chunk in chunks:
            *lines, rest = (rest + chunk).split(b"\n")
            yield from map(json.loads, lines)
