"""A client for subscriptions over server-sent events, and for commits."""

import collections
import json
import time
import urllib.parse

import raw_http
from millrace_process import wait_until

EVENT_SECONDS_MAX = 60


class Subscription(raw_http.Conversation):
    """One session. `basin` may be a `TokenClient`. Heartbeats are skipped, and the other events are remembered."""

    def __init__(self, basin, headers=None, **query):
        super().__init__(basin.target)
        self.text, self.events = b"", []
        headers = {"s2-basin": basin.name, **getattr(basin, "headers", {}), **(headers or {})}
        self.send_head("GET", "/v1/subscription?" + urllib.parse.urlencode(query), headers)
        if self.read_head() == 200:
            first = self.read_event()
            assert first["event"] == "ping"
            self.member_id = first.get("member_id")

    def __enter__(self):
        assert self.status == 200, self.received_body()
        return self

    def refusal(self):
        """Returns the status and code of a session that has not started."""
        assert self.status != 200
        with self.socket:
            return self.status, json.loads(self.received_body())["code"]

    def read_event(self):
        """Returns the data of the next event, with its name in `event`."""
        while b"\n\n" not in self.text:
            chunk = self.read_chunk()
            assert chunk is not None, "the session has ended"
            self.text += chunk
        event, self.text = self.text.split(b"\n\n", 1)
        name, data = (line.split(": ", 1)[1] for line in event.decode().split("\n"))
        return {"event": name, **json.loads(data)}

    def next(self):
        deadline = time.monotonic() + EVENT_SECONDS_MAX
        while (event := self.read_event())["event"] == "ping":
            assert time.monotonic() < deadline, f"no event after {self.events[-3:]}"
        self.events.append(event)
        return event

    def take(self, count):
        """Reads batches until they have `count` records, and returns the bodies of each stream."""
        bodies = collections.defaultdict(list)
        while count > 0:
            event = self.next()
            assert event["event"] == "batch", event
            bodies[event["stream"]] += [record.get("body", "") for record in event["records"]]
            count -= len(event["records"])
        return dict(bodies)

    def end(self):
        """Reads up to the error that ends the session, and returns its code."""
        while (event := self.next())["event"] != "error":
            pass
        assert self.read_chunk() is None
        return event["code"]

    def cursors(self):
        """Returns the last cursor of each stream."""
        return list({event["stream_id"]: event["cursor"] for event in self.events if "cursor" in event}.values())


def create_consumer(basin, name="c", **fields):
    response = basin.send("POST", "/consumers", {"consumer": name, **fields})
    assert response.status == 201, response


def commit(basin, cursors, name="c", **fields):
    """Returns the response to a commit. It is repeated while a group is unavailable or stalled."""

    def attempt():
        response = basin.send("POST", f"/consumers/{raw_http.segment(name)}/commit", {"cursors": cursors, **fields})
        return response.status != 503 and response

    return wait_until(attempt, "every group responds to the commit")


def describe(basin, name):
    """Returns a consumer. A response omits the groups that were stalled, so the request is then repeated."""

    def complete_description():
        response = basin.send("GET", f"/consumers/{raw_http.segment(name)}")
        assert response.status == 200, response
        return not response.json()["lag"]["partial"] and response.json()

    return wait_until(complete_description, "every group reports its lag")


def lag(basin, name="c"):
    return describe(basin, name)["lag"]


def seek(basin, name="c", **fields):
    """Returns the response to a seek. It names the current revision, unless `fields` has one or the server has none."""
    path = f"/consumers/{raw_http.segment(name)}"
    current = {key: value for key, value in basin.send("GET", path).json().items() if key == "revision"}
    return basin.send("POST", path + "/seek", current | fields)


def members_of(basin, name="c"):
    return describe(basin, name)["members"]


def wait_for_members(basin, count, name="c"):
    wait_until(lambda: lag(basin, name)["member_count"] == count, f"the consumer has {count} members", 60)
