"""Appends each line of standard input to a stream. Each is stored once, even if a node fails meanwhile.

    python3 writer.py BASIN STREAM

S2_ACCOUNT_ENDPOINT has the URL of a node, or those of several with commas. S2_ACCESS_TOKEN has the access token.
"""

import collections
import http.client
import json
import os
import secrets
import sys
import time
import urllib.error
import urllib.parse
import urllib.request

basin, stream = sys.argv[1:]
endpoints = collections.deque(os.environ.get("S2_ACCOUNT_ENDPOINT", "http://127.0.0.1:8080").split(","))
headers = {
    "authorization": "Bearer " + os.environ.get("S2_ACCESS_TOKEN", "any"),
    "content-type": "application/json",
    "s2-basin": basin,
}


def post(action, body):
    """Sends the same request to one node after another, until it succeeds or a minute has passed."""
    path = f"/v1/streams/{urllib.parse.quote(stream, safe='')}/{action}"
    deadline = time.monotonic() + 60
    while True:
        request = urllib.request.Request(endpoints[0] + path, json.dumps(body).encode(), headers)
        try:
            with urllib.request.urlopen(request, timeout=5) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            failure = error.read().decode()
            if error.code < 500 and error.code not in (408, 429):
                sys.exit(failure)
        except (OSError, http.client.HTTPException) as error:
            failure = error
        if time.monotonic() > deadline:
            sys.exit(f"{failure}; the last line may or may not be stored")
        print("retrying:", failure, file=sys.stderr)
        endpoints.rotate()
        time.sleep(0.1)


# Never store or reuse this ID. JSON carries 64-bit IDs as strings.
writer_id = str(secrets.randbits(63) + 1)
location = post("locate", {})
stream_id = location["stream_id"]
known_tail = location["tail"]["seq_num"]
seen_at = time.monotonic()

for batch_num, line in enumerate(sys.stdin):
    if time.monotonic() - seen_at > 600:
        # The stream may have forgotten this writer, and then needs a recent tail.
        known_tail = post("locate", {})["tail"]["seq_num"]
    writer = {"id": writer_id, "batch_num": batch_num, "known_tail": known_tail}
    ack = post("records", {"records": [{"body": line.rstrip("\n")}], "stream_id": stream_id, "writer": writer})
    known_tail = ack["tail"]["seq_num"]
    seen_at = time.monotonic()
    print(ack["start"]["seq_num"], flush=True)
