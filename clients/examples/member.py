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

basin, consumer = sys.argv[1:]
endpoints = collections.deque(os.environ.get("S2_ACCOUNT_ENDPOINT", "http://127.0.0.1:8080").split(","))
headers = {
    "authorization": "Bearer " + os.environ.get("S2_ACCESS_TOKEN", "any"),
    "content-type": "application/json",
    "s2-basin": basin,
}
member_id = None
# The cursor of the last processed event of each stream ID, until it is committed.
cursors = {}
cursors_lock = threading.Lock()
stopping = threading.Event()


def process(stream, stream_id, record):
    """Put your work here. Records can arrive again, so detect duplicates by `stream_id` and `seq_num`."""
    print(stream, record["seq_num"], record.get("body", ""), flush=True)


def send(path, body=None):
    request = urllib.request.Request(endpoints[0] + path, body and json.dumps(body).encode(), headers)
    return urllib.request.urlopen(request, timeout=5)


def commit():
    """Commits the cursors. Even without any, this shows the server that the member is alive."""
    with cursors_lock:
        pending = list(cursors.items())
    for start in range(0, max(len(pending), 1), 1000):
        batch = pending[start : start + 1000]
        body = {"member_id": member_id, "cursors": [cursor for _, cursor in batch]}
        try:
            send(f"/v1/consumers/{urllib.parse.quote(consumer, safe='')}/commit", body).close()
        except (OSError, http.client.HTTPException) as error:
            print("cannot commit:", error, file=sys.stderr)
            # 422 means that the cursors will never be accepted, for example after a restore.
            if getattr(error, "code", None) != 422:
                continue
        with cursors_lock:
            for stream_id, cursor in batch:
                if cursors.get(stream_id) == cursor:
                    del cursors[stream_id]


def commit_every_second():
    while True:
        time.sleep(1)
        commit()


def wait_for_commit():
    """Other members would process uncommitted records again."""
    deadline = time.monotonic() + 5
    while cursors and time.monotonic() < deadline:
        time.sleep(0.1)


def follow(session):
    """Processes server-sent events until the session ends."""
    global member_id
    for line in session:
        if stopping.is_set():
            return wait_for_commit()
        if not line.startswith(b"data: "):
            continue
        event = json.loads(line.removeprefix(b"data: "))
        member_id = event.get("member_id", member_id)
        if "code" in event or "start_seq_num" in event:
            print("an error or trimmed records:", event, file=sys.stderr)
        for record in event.get("records", []):
            process(event["stream"], event["stream_id"], record)
        if "cursor" in event:
            with cursors_lock:
                cursors[event["stream_id"]] = event["cursor"]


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
wait_for_commit()
