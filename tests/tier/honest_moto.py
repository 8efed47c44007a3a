"""moto's server, with one object created at a time. By itself it looks whether a name is taken and writes later: of 400 starts one was refused for that."""

import threading

import moto.server
from moto.s3.responses import S3Response

turn, put_object = threading.Lock(), S3Response.put_object


def put_object_in_turn(*arguments):
    with turn:
        return put_object(*arguments)


S3Response.put_object = put_object_in_turn
moto.server.main()
