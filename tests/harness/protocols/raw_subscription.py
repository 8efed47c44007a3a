"""A client for subscriptions over server-sent events, and for commits."""

import collections
import contextlib
import http.client
import json
import time
import urllib.parse

from harness.protocols import raw_http
from harness.servers.millrace_process import wait_until

EVENT_SECONDS_MAX = 60
REPORT_SECONDS_MAX = 5


class Subscription(raw_http.Conversation):
    """One session. `basin` may be a `TokenClient`. Heartbeats are skipped, and the other events are remembered.

    While `reports` is set, a member reports all events so far as finished before it waits for another. It never commits
    by itself. It leaves at the end of a `with` block.
    """

    def __init__(self, basin, headers=None, reports=True, **query):
        super().__init__(basin.target)
        self.basin, self.consumer, self.reports = basin, query.get("consumer"), reports
        self.text, self.events = b"", []
        # Versions up to 0.6.0 send no session ID. They get no reports, because they reject unknown fields.
        self.session_id = None
        # The sum of the weights of the events that have been read.
        self.weight = 0
        self.basin_headers = {"s2-basin": basin.name, **getattr(basin, "headers", {})}
        path = "/v1/subscription?" + urllib.parse.urlencode(query)
        self.send_head("GET", path, {**self.basin_headers, **(headers or {})})
        if self.read_head() == 200:
            first = self.read_event()
            assert first["event"] == "ping"
            self.member_id, self.session_id = first.get("member_id"), first.get("session_id")

    def __enter__(self):
        assert self.status == 200, self.received_body()
        return self

    def __exit__(self, *_):
        if self.session_id is not None and self.socket.fileno() != -1:
            self._try_commit(leave=True)
        self.socket.close()

    def disconnect(self):
        """Closes the connection without leaving, like a member that dies."""
        self.socket.close()

    def refusal(self):
        """Returns the status and code of a session that has not started."""
        assert self.status != 200
        with self.socket:
            return self.status, json.loads(self.received_body())["code"]

    def read_event(self):
        """Returns the data of the next event, with its name in `event`."""
        while b"\n\n" not in self.text:
            if self.reports and self.weight and not self.received:
                self._try_commit(report=self.progress())
            chunk = self.read_chunk()
            assert chunk is not None, "the session has ended"
            self.text += chunk
        event, self.text = self.text.split(b"\n\n", 1)
        name, data = (line.split(": ", 1)[1] for line in event.decode().split("\n"))
        event = {"event": name, **json.loads(data)}
        self.weight += event.get("delivery", {}).get("weight", 0)
        return event

    def next(self):
        deadline = time.monotonic() + EVENT_SECONDS_MAX
        while (event := self.read_event())["event"] == "ping":
            assert time.monotonic() < deadline, f"no event after {self.events[-3:]}"
        self.events.append(event)
        return event

    def next_batch(self):
        """Like `next`, but skips the errors of unreadable streams, which a consumer gets at each retry."""
        deadline = time.monotonic() + EVENT_SECONDS_MAX
        while (event := self.next())["event"] == "stream_error":
            assert time.monotonic() < deadline, event
        assert event["event"] == "batch", event
        return event

    def next_with_records(self, count):
        """Commits events until the window has grown, and returns the first that has at least `count` records."""
        while len((event := self.next())["records"]) < count:
            assert self.commit(event).status == 200
        return event

    def until_heartbeat(self):
        """Returns the events before the next heartbeat, which the server sends after two seconds without any."""
        first = len(self.events)
        while (event := self.read_event())["event"] != "ping":
            self.events.append(event)
        return self.events[first:]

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

    def progress(self, finished=None, long_jobs=()):
        """Returns a report. By default, all events that have been read are finished."""
        jobs = [{"cursor": event["cursor"], "weight": event["delivery"]["weight"]} for event in long_jobs]
        finished = self.weight if finished is None else finished
        return {"session_id": self.session_id, "finished": finished, "long_jobs": jobs}

    def commit(self, *events, **fields):
        """Returns the response to this member's commit of `events`."""
        cursors = [event["cursor"] for event in events]
        return commit(self.basin, cursors, self.consumer, member_id=self.member_id, **fields)

    def fail(self, event, **fields):
        """Returns the response to this member's report that it has failed to handle `event`."""
        return self.commit(failures=[{"cursor": event["cursor"], **fields}])

    def _try_commit(self, **fields):
        """Ignores the outcome, because a test may have stopped the server, ended the session or revoked the token."""
        path = f"/v1/consumers/{raw_http.segment(self.consumer)}/commit"
        headers = {**self.basin_headers, "content-type": "application/json"}
        body = json.dumps({"member_id": self.member_id, **fields}).encode()
        with contextlib.suppress(OSError, http.client.HTTPException):
            raw_http.request(self.basin.target, "POST", path, headers, body, timeout=REPORT_SECONDS_MAX)


def create_consumer(basin, name="c", start="now", **fields):
    """Unlike the server's default, `now` needs no scan, so the lag is complete at once."""
    response = basin.send("POST", "/consumers", {"consumer": name, "start": start, **fields})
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


def streams_of(basin, name="c"):
    """Returns the first streams on which a consumer is behind, by name and in the order of the listing."""

    def complete_listing():
        listing = basin.send("GET", f"/consumers/{raw_http.segment(name)}/streams").json()
        return not listing["partial"] and listing

    return {stream["name"]: stream for stream in wait_until(complete_listing, "every group responds")["streams"]}


def wait_for_members(basin, count, name="c"):
    wait_until(lambda: lag(basin, name)["member_count"] == count, f"the consumer has {count} members", 60)
