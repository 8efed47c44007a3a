"""Valid and invalid JSON request bodies of every operation, for test_openapi.py."""

from harness.protocols import raw_http

CONFIGS = [
    None,
    {},
    {"storage_class": "native"},
    {"storage_class": None},
    {"storage_class": "x" * 65},
    {"storage_class": 5},
    {"retention_policy": {"age": 1}},
    {"retention_policy": {"age": 0}},
    {"retention_policy": {"age": -1}},
    {"retention_policy": {"infinite": {}}},
    {"retention_policy": {"infinite": []}},
    {"retention_policy": {}},
    {"retention_policy": {"age": 1, "infinite": {}}},
    {"retention_policy": "for-ever"},
    {"timestamping": {"mode": "arrival", "uncapped": True}},
    {"timestamping": {"mode": "sundial"}},
    {"timestamping": {"mode": None}},
    {"timestamping": {"uncapped": 1}},
    {"timestamping": []},
    {"delete_on_empty": [60]},
    {"delete_on_empty": {"min_age_secs": 60}},
    {"delete_on_empty": {"min_age_secs": "60"}},
    {"delete_on_empty": {}},
    {"delete_on_empty": None},
    *({name: {"unknown": value}} for name in ("delete_on_empty", "timestamping", "compaction") for value in (1, None)),
    {"retention_policy": {"infinite": {"unknown": 1}}},
    {"unknown": None},
    {"unknown": 1},
    [],
    "text",
    7,
]
BASIN_CONFIGS = [{"default_stream_config": config} for config in CONFIGS] + [
    None,
    {"create_stream_on_append": True},
    {"create_stream_on_append": 1},
    {"create_stream_on_read": "yes"},
    {"stream_cipher": "aegis-256"},
    {"stream_cipher": "aes-256-gcm"},
    {"stream_cipher": "rot13"},
    {"stream_cipher": None},
    [],
]
SCOPES = [
    {"ops": ["read"]},
    {"ops": ["fly"]},
    {"ops": "read"},
    {"ops": ["read"], "basins": {"exact": "my-basin"}},
    {"ops": ["read"], "basins": {}},
    {"ops": ["read"], "streams": {"prefix": ""}},
    {"ops": ["read"], "streams": {"prefix": "a", "exact": "a"}},
    {"op_groups": {"account": {"read": True}}},
    {"op_groups": {"stream": None, "basin": {"read": True, "write": None}}},
    {"op_groups": {"account": {"read": "yes"}}},
    {"op_groups": [], "ops": ["read"]},
    None,
    [],
] + [
    {"ops": ["read"], kind: {match_kind: name}}
    for kind in ("basins", "streams", "access_tokens")
    for match_kind in ("exact", "prefix")
    for name in (
        "",
        "a",
        "a-",
        "-a",
        "A",
        "a b",
        "my-basin",
        "a" * 48,
        "a" * 49,
        "a" * 96,
        "a" * 97,
        "a" * 512,
        "a" * 513,
        ".",
        "..",
        "a\0",
        "ä",
        5,
    )
]
RECORDS = [
    {},
    {"body": "x"},
    {"body": None},
    {"body": 5},
    {"timestamp": 0},
    {"timestamp": None},
    {"timestamp": -1},
    {"timestamp": 1.5},
    {"timestamp": 2**64 - 1},
    {"timestamp": 2**64},
    {"headers": []},
    {"headers": [["a", "b"]]},
    {"headers": [["a"]]},
    {"headers": [["a", "b", "c"]]},
    {"headers": [["a", 1]]},
    {"headers": {}},
    {"seq_num": 7},
    {"unknown": None},
    {"unknown": 1},
    [],
    7,
]


def basin_bodies():
    for name in (None, 5, "Short", "a" * 7, "a" * 49, "-not-a-name", "not-a-name-"):
        yield {"basin": name}
    yield from ({}, [], None, "text")
    for config in BASIN_CONFIGS:
        yield {"basin": raw_http.unique("basin"), "config": config}
    for location in (None, "", "a b", 5):
        yield {"basin": raw_http.unique("basin"), "location": location}


def stream_bodies():
    for name in (None, 5, "", ".", "..", "a\0b", "x" * 513):
        yield {"stream": name}
    yield from ({}, [], None)
    for config in CONFIGS:
        yield {"stream": raw_http.unique("stream"), "config": config}


def token_bodies():
    for token_id in (None, 5, "", ".", "a\0b", "x" * 97):
        yield {"id": token_id, "scope": {"ops": ["read"]}}
    for scope in SCOPES:
        yield {"id": raw_http.unique("token"), "scope": scope}
    for fields in (
        {"expires_at": None},
        {"expires_at": "2126-01-31T12:00:00Z"},
        {"expires_at": "tomorrow"},
        {"expires_at": 5},
        {"expires_at": ""},
        {"expires_at": "1969-12-31T23:59:59Z"},
        {"expires_at": "2126-02-30T00:00:00Z"},
        {"expires_at": "2126-01-31T12:00:00"},
        {"expires_at": "2126-01-31T12:00:00.25+01:30"},
        {"expires_at": "2126-01-31"},
        {"expires_at": "2126-13-01T00:00:00Z"},
        {"auto_prefix_streams": False},
        {"auto_prefix_streams": None},
        {"auto_prefix_streams": "no"},
        {"network_policy": None},
        {"network_policy": "Office"},
        {"unknown": 1},
    ):
        yield {"id": raw_http.unique("token"), "scope": {"ops": ["read"]}, **fields}
    yield from ({"id": raw_http.unique("token")}, {}, [])


def policy_bodies():
    public = {"public_net": {"cidrs": ["10.0.0.0/8"]}}
    for slug in (None, "", "Office", "-a", "a-", "a.b", "a" * 49):
        yield {"slug": slug, "policy": public}
    for rules in (
        public,
        public | {"private_net": {"aws": None}},
        public | {"private_net": {"aws": {"vpce_ids": ["vpce-1"]}}},
        public | {"unknown": 1},
        *({"public_net": {"cidrs": ["::1"] * count}} for count in (0, 64, 65)),
        {"public_net": None},
        {},
    ):
        yield {"slug": raw_http.unique("policy"), "policy": rules}


def grant_bodies():
    grant = {"ops": ["list-locations"]}
    for principal in (None, 5, "", "a\0b", "x" * 256, "x" * 257):
        yield {"principal": principal, "grant": grant}
    for fields in (
        *({"label": label} for label in (None, 5, "x" * 128, "x" * 129)),
        *({"grant": value} for value in (None, [], {}, {"ops": []}, {"ops": ["fly"]}, grant | {"unknown": 1})),
        {"unknown": 1},
    ):
        yield {"principal": raw_http.unique("principal"), "grant": grant, **fields}
    names = ("", "A", "my-basin", "a\0", 5, *("a" * length for length in (255, 256, 257, 513)))
    sets = [None, {}, *({match_kind: name} for match_kind in ("exact", "prefix") for name in names)]
    for kind in ("basins", "streams", "groups", "transactional_ids", "principals", "consumers"):
        yield from ({"principal": raw_http.unique("principal"), "grant": grant | {kind: value}} for value in sets)
    yield from ({"grant": grant}, {}, [])


def seek_bodies(basin):
    """Yields each body just before it is sent, because a seek changes the revision."""
    stream = basin.create_stream(name="committed/empty").name
    targets = [{"to": to} for to in ("now", "earliest", "later", None)] + [{"timestamp": at} for at in (0, -1, "1")]
    targets += [{"stream": stream, "seq_num": 0, "if_position": position} for position in (0, None, -1)]
    targets += [{"seq_num": 0}, {"to": "now", "if_position": 0}, {"to": "now", "revision": None}]
    for target in [*targets, {"to": "now", "timestamp": 1}, {"stream": stream, "to": "now", "seq_num": 0}, {}]:
        yield {"revision": basin.send("GET", "/consumers/committer").json()["revision"]} | target
    yield from ({"to": "now"}, None)


def consumer_bodies():
    """The prefixes are disjoint, because only a few consumers may match one name."""
    for name in (None, 5, "", ".", "..", "a\nb", "\u0085", "a/b c", "x" * 128, "x" * 129):
        yield {"consumer": name, "prefix": raw_http.unique("prefix")}
    for fields in (
        *({"prefix": prefix} for prefix in (None, 5, "", "a\0", "x" * 512, "x" * 513)),
        *({"start": start} for start in (None, 5, "now", "earliest", "latest")),
        {"unknown": 1},
    ):
        yield {"consumer": raw_http.unique("consumer"), "prefix": raw_http.unique("prefix"), **fields}
    yield from ({}, [], None)


def rate_limit_bodies():
    for name in ("appends_per_second", "bytes_per_second", "sessions"):
        yield from ({name: value} for value in (None, 0, 1, -1, "1", 2**40, 2**40 + 1))
    yield from ({"appends_per_second": 1, "burst_ms": value} for value in (None, 0, 1, 3_600_000, 3_600_001))
    yield from ({"unknown": 1}, {}, [], None)


def topic_bodies():
    for name in (None, 5, "", ".", "..", "a b", "a/b", "A.b_c-1", "x" * 249, "x" * 250):
        yield {"name": name}
    for fields in (
        *({"partitions_count": count} for count in (None, 0, 2, -1, "1", 100_001)),
        *({"config": config} for config in (None, [], {}, {"retention.ms": "60000"}, {"retention.ms": 60000})),
        {"unknown": 1},
    ):
        yield {"name": raw_http.unique("topic"), **fields}
    yield from ({}, [], None)


def topic_config_bodies():
    yield from ({"set": value} for value in (None, [], {}, {"retention.ms": "60000"}, {"retention.ms": 60000}))
    yield from ({"reset": value} for value in (None, {}, [], ["retention.ms"], [5]))
    yield from ({"unknown": 1}, {"unknown": None}, {}, [], None)


def partitions_bodies():
    yield from ({"partitions_count": count} for count in (None, 0, 1, 2, -1, "3", 100_001))
    yield from ({"partitions_count": 3, "unknown": 1}, {}, [3], None)


def offsets_bodies():
    reset = {"topic": "t", "to": "earliest"}
    for fields in (
        *({"to": to} for to in ("latest", "middle", None, {}, {"offset": 0, "shift": 0})),
        *({"to": {kind: value}} for kind in ("offset", "timestamp_ms", "shift") for value in (0, -1, "1")),
        *({"partitions": partitions} for partitions in (None, [], [0], [-1], 0)),
        {"topic": None},
        {"topic": 5},
        {"unknown": 1},
    ):
        yield {"resets": [reset | fields]}
    yield from ({"resets": [reset], "dry_run": value} for value in (True, None, "yes"))
    yield from ({"resets": []}, {"resets": [{"topic": "t"}]}, {"resets": [reset], "unknown": 1}, {}, [], None)


def append_bodies():
    for record in RECORDS:
        yield {"records": [record]}
    yield from (
        {"records": []},
        {"records": [{}] * 1000},
        {"records": [{}] * 1001},
        {"records": {}},
        {},
        [],
        {"records": [{}], "x": 1},
    )
    for fields in (
        {"match_seq_num": None},
        {"match_seq_num": "0"},
        {"match_seq_num": -1},
        {"fencing_token": None},
        {"fencing_token": ""},
        {"fencing_token": "x" * 37},
        {"fencing_token": 5},
        {"latest_seq_num": 0},
        {"timeout_ms": 1},
        *({"idempotency_key": key} for key in (None, "", "x" * 128, "x" * 129, 5)),
        *({"epoch": epoch} for epoch in (None, 0, -1, "1", 2**53)),
        {"unknown": None},
    ):
        yield {"records": [{}], **fields}


def legacy_append_bodies():
    """Yields legacy append bodies, whose strings are base64."""
    for record in RECORDS:
        yield {"records": [record]}
    yield {"records": [{"headers": [["YQ==", "Yg=="], {"name": "YQ==", "value": "Yg=="}, {"name": "YQ=="}]}]}
    for text in ("eA==", "eA", "eA=", "eB==", "eHg=", "eHl=", "eHh4", "eHh4 ", "e-A=", "=", "\u00e4"):
        yield from (
            {"records": [{"body": text}]},
            {"records": [{"headers": [["YQ==", text]]}]},
            {"records": [{"headers": [{"name": "YQ==", "value": text}]}]},
        )
    yield from ({"records": [{"headers": [{"name": "YQ==", "unknown": value}]}]} for value in (1, None))
    yield from ({"records": []}, {"records": [{"headers": [{"name": 7}]}]}, {"records": [{}], "latest_seq_num": None})
    yield from ({"records": [{}], "latest_seq_num": -1}, {"records": [{}], "latest_seq_num": "1"})


def acquire_bodies():
    for body in (
        {},
        {"holder": ""},
        {"holder": "x" * 65},
        {"holder": 5},
        {"holder": "a\nb"},
        {"holder": "\u0085"},
        {"holder": "a b"},
        {"duration_ms": 999},
        {"duration_ms": 3_600_001},
        {"duration_ms": "1000"},
        {"duration_ms": 3_600_000},
        {"wait_ms": None},
        {"wait_ms": 60_001},
        {"wait_ms": -1},
        {"wait_ms": 0},
        {"attempt_id": None},
        {"attempt_id": "x" * 128},
        {"attempt_id": "x" * 129},
        {"unknown": 1},
    ):
        yield {"holder": "one", "duration_ms": 1000, **body}
    yield from ({"holder": "one"}, {"duration_ms": 1000}, [], None)


def renew_bodies(token):
    for body in (
        {},
        {"token": ""},
        {"token": "x" * 37},
        {"token": None},
        {"duration_ms": 1000},
        {"duration_ms": None},
        {"duration_ms": 1},
        {"unknown": 1},
    ):
        yield {"token": token, **body}
    yield from ({}, [], None)


def patches(configs):
    """Returns the PATCH bodies to try. Unlike PUT, PATCH does not treat null as the default configuration."""
    return [config for config in configs if config is not None] + [None]


def body_cases(account):
    """Yields `(method, path, bodies, headers)`. A callable path is called once for each body."""
    basin = account.create_basin()
    basin_header = {"s2-basin": basin.name}
    stream = basin.create_stream({"timestamping": {"uncapped": True}})
    fresh_stream = lambda: basin.create_stream().path
    yield "POST", "/basins", list(basin_bodies()), {}
    yield (
        "PUT",
        lambda: "/basins/" + raw_http.unique("basin"),
        [None, {}, [], 7] + [{"config": c} for c in BASIN_CONFIGS],
        {},
    )
    yield "PATCH", "/basins/" + basin.name, patches(BASIN_CONFIGS), {}
    yield "POST", "/streams", list(stream_bodies()), basin_header
    yield "PUT", lambda: "/streams/" + raw_http.unique("stream"), CONFIGS, basin_header
    yield "PATCH", stream.path, patches(CONFIGS), basin_header
    yield "PATCH", stream.path + stream.incarnation(), [{}, {"unknown": 1}], basin_header
    stream.send("PUT", "", {"timestamping": {"uncapped": True}})
    yield "POST", stream.path + "/records", list(append_bodies()), basin_header
    yield "POST", f"/{basin.name}/{stream.name}", list(legacy_append_bodies()), {}
    # An invalid entry with an ID fails alone, in a response with status 200.
    entry = {"id": 1, "basin": basin.name, "stream": stream.name, "locate": {}}
    lists = [[], [entry], [entry | {"id": -1}], [{}], [entry] * 1001, None]
    yield "POST", "/appends", [*({"entries": each} for each in lists), {"entries": [], "unknown": 1}, {}, None], {}
    yield "POST", "/access-tokens", list(token_bodies()), {}
    yield "POST", "/network-policies", list(policy_bodies()), {}
    yield "POST", "/consumers", list(consumer_bodies()), basin_header
    assert basin.send("POST", "/consumers", {"consumer": "committer", "prefix": "committed/"}).status == 201
    commits = [{"cursors": cursors} for cursors in ([], None, "", [5], [""] * 1001)]
    yield "POST", "/consumers/committer/commit", [*commits, {"cursors": [], "unknown": 1}, {}, [], None], basin_header
    yield "POST", "/consumers/committer/seek", seek_bodies(basin), basin_header
    yield "POST", "/grants", list(grant_bodies()), {}
    yield "PUT", "/rate-limits?principal=" + raw_http.unique("principal"), list(rate_limit_bodies()), {}
    yield "POST", "/admin/kafka/topics", list(topic_bodies()), basin_header
    assert basin.send("POST", "/admin/kafka/topics", {"name": "t", "partitions_count": 1}).status == 201
    yield "PATCH", "/admin/kafka/topics/t/config", list(topic_config_bodies()), basin_header
    yield "POST", "/admin/kafka/topics/t/partitions", list(partitions_bodies()), basin_header
    yield "POST", "/admin/kafka/groups/g/offsets", list(offsets_bodies()), basin_header
    yield "POST", lambda: fresh_stream() + "/lease", list(acquire_bodies()), basin_header
    epochs = [{"epoch": epoch} for epoch in (None, 0, 1, "1", 2**53 - 1, 2**53)]
    yield "POST", stream.path + "/epoch/clear", [*epochs, {"epoch": 1, "unknown": 1}, {}, [1], None], basin_header
    leased = basin.create_stream()
    token = leased.send("POST", "/lease", {"holder": "one", "duration_ms": 600_000}).json()["token"]
    yield "PUT", leased.path + "/lease", list(renew_bodies(token)), basin_header
    yield (
        "PUT",
        "/locations/default",
        ["", "a b", 5, None, {}, account.send("GET", "/locations/default").json()["name"]],
        {},
    )
