"""The example SafeAppend.java with Python's grpcio. Its arguments are a configuration, addresses, basin and stream."""

import pathlib
import sys

import grpc

from harness.protocols.grpc_client import ReflectionClient

config, addresses, basin, stream = sys.argv[1:]
options = {
    "grpc.service_config": pathlib.Path(config).read_text(),
    "grpc.keepalive_time_ms": 1000,
    "grpc.keepalive_timeout_ms": 1000,
    "grpc.http2.ping_timeout_ms": 1000,
    "grpc.keepalive_permit_without_calls": 1,
    "grpc.http2.max_pings_without_data": 0,
    "grpc.default_authority": "millrace",
    "grpc.enable_http_proxy": 0,
}
with grpc.insecure_channel(f"ipv4:{addresses}", list(options.items())) as channel:
    records = ReflectionClient(channel, services=["millrace.v1.RecordService"]).in_basin(basin).within(None)
    for line in sys.stdin:
        key, body = line.split()
        ack = records.AppendOnce(stream=stream, idempotency_key=key, records=[{"body": body.encode()}])
        print(ack.start.seq_num, flush=True)
