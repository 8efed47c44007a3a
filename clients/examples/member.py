"""Prints a share of the records of a consumer. Start as many copies as you need.

    python3 member.py BASIN CONSUMER

S2_ACCOUNT_ENDPOINT has the URL of a node, or those of several with commas. S2_ACCESS_TOKEN has the access token.
"""

import collections
import http.client
import json
import os
import signal
import socket
import sys
import threading
import time
import urllib.error
import urllib.parse
import urllib.request

if len(sys.argv) != 3:
    sys.exit(__doc__)
basin, consumer = sys.argv[1:]
endpoints = collections.deque(os.environ.get("S2_ACCOUNT_ENDPOINT", "http://127.0.0.1:8080").split(","))
headers = {
    "authorization": "Bearer " + os.environ.get("S2_ACCESS_TOKEN", "any"),
    "content-type": "application/json",
    "s2-basin": basin,
}
member_id = None
# The progress of the current session. The server sends only about two seconds of work beyond it.
report = {}
# What is not committed yet: the last cursor and the failure of each stream, by the commit's field and the stream ID.
pending = {}
pending_lock = threading.Lock()
# The IDs of the streams whose events are dropped until the failed records return.
failed = set()
stopping = threading.Event()


def process(stream, stream_id, record):
    """Put your work here. Records can arrive again, so detect duplicates by `stream_id` and `seq_num`.

    After an exception, or after five minutes, the server retries this stream later. The other streams continue.
    """
    print(stream, record["seq_num"], record.get("body", ""), flush=True)


def send(path, body=None):
    request = urllib.request.Request(endpoints[0] + path, body and json.dumps(body).encode(), headers)
    return urllib.request.urlopen(request, timeout=5)


def post(body):
    """Sends a commit with the report, which also shows that the member is alive. Returns False if it needs a retry."""
    path = f"/v1/consumers/{urllib.parse.quote(consumer, safe='')}/commit"
    try:
        send(path, {"member_id": member_id, "report": report, **body}).close()
    except (OSError, http.client.HTTPException) as error:
        print("commit:", error, file=sys.stderr)
        # After 409, the cursors are stored, but the session has ended. After 422, they will never be accepted.
        return getattr(error, "code", None) in (409, 422)
    return True


def commit(is_last=False):
    """Sends the pending cursors and failures. Returns False if some remain."""
    with pending_lock:
        items = list(pending.items())
    for start in range(0, max(len(items), 1), 1000):
        batch = items[start : start + 1000]
        body = {"cursors": [], "failures": [], "leave": is_last and start + 1000 >= len(items)}
        for (field, _), value in batch:
            body[field].append(value)
        if not post(body):
            return False
        with pending_lock:
            for key, value in batch:
                if pending.get(key) == value:
                    del pending[key]
    return True


def commit_every_second():
    while True:
        time.sleep(1)
        if member_id:
            commit()


def leave():
    """Exits after a last commit. Without it, the server would count the unprocessed events as failed."""
    deadline = time.monotonic() + 5
    while member_id and not commit(is_last=True) and time.monotonic() < deadline:
        time.sleep(0.1)
    sys.exit()


def handle(event):
    """Processes, fails or drops an event. Returns True if the server needs the outcome at once."""
    stream_id = event["stream_id"]
    if event["delivery"].get("at_position"):
        failed.discard(stream_id)
        with pending_lock:
            pending.pop(("failures", stream_id), None)
    if stream_id in failed:
        return False
    try:
        for record in event.get("records", []):
            process(event["stream"], stream_id, record)
        field, value = "cursors", event["cursor"]
    except Exception as error:
        print("cannot process", event["stream"], repr(error), file=sys.stderr)
        failed.add(stream_id)
        field, value = "failures", {"cursor": event["cursor"], "reason": repr(error)[:256]}
    with pending_lock:
        pending[field, stream_id] = value
    return stream_id in failed or event["delivery"].get("commit_now", False)


def follow(session):
    """Handles server-sent events until the session ends."""
    global member_id, report
    reported = 0
    for line in session:
        if stopping.is_set():
            leave()
        if not line.startswith(b"data: "):
            continue
        event = json.loads(line.removeprefix(b"data: "))
        if "member_id" in event:
            report = {"session_id": event["session_id"], "finished": 0}
            member_id = event["member_id"]
        if "code" in event or "start_seq_num" in event:
            print("an error or trimmed records:", event, file=sys.stderr)
        if "delivery" not in event:
            continue
        is_urgent = handle(event)
        report["finished"] += event["delivery"]["weight"]
        if is_urgent:
            commit()
        elif report["finished"] - reported >= event["delivery"]["report_after"]:
            reported = report["finished"]
            post({})


for number in (signal.SIGINT, signal.SIGTERM):
    signal.signal(number, lambda *_: stopping.set())
threading.Thread(target=commit_every_second, daemon=True).start()

while not stopping.is_set():
    query = {"consumer": consumer, "member_name": f"{socket.gethostname()}:{os.getpid()}"}
    if member_id:
        query["member_id"] = member_id
    try:
        with send("/v1/subscription?" + urllib.parse.urlencode(query)) as session:
            follow(session)
    except urllib.error.HTTPError as error:
        if error.code < 500 and error.code != 429:
            sys.exit(error.read().decode())
    except (OSError, http.client.HTTPException, json.JSONDecodeError) as error:
        print("reconnecting:", error, file=sys.stderr)
    endpoints.rotate()
    time.sleep(0.1)
leave()
