"""A gRPC client for the multiplexed append."""

import queue

import grpc
import pytest

from harness.protocols import grpc_client


class Call:
    """An open call of AppendMany."""

    def __init__(self, target, token="ignored"):
        self.channel = grpc_client.plain(target)
        self.api = grpc_client.ReflectionClient(self.channel)
        self.requests = queue.SimpleQueue()
        caller = self.api.with_metadata(("authorization", f"Bearer {token}")).within(120)
        responses = caller.AppendMany(iter(self.requests.get, None))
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
