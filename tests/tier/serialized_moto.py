"""Runs moto's server with PUT requests serialised.

Without the lock, moto's conditional PUT checks and writes in separate steps. That race failed one of 400 server starts.
"""

import threading

import moto.server
from moto.s3.responses import S3Response

lock, put_object = threading.Lock(), S3Response.put_object


def put_object_locked(*arguments):
    with lock:
        return put_object(*arguments)


S3Response.put_object = put_object_locked
moto.server.main()
