"""The rights of tokens that the previous release has issued. Its binary is named by `PREVIOUS_RELEASE_BIN`."""

import os

import pytest
from confluent_kafka import Consumer, KafkaError, KafkaException

from kafka_clients import DEFAULT_BASIN, close_clients, poll, tracked
from kafka_servers import KafkaNode
from principals import ROOT, log_in

pytestmark = pytest.mark.full


def issue(server, name, can_write):
    """Returns a client whose scope has only the streams that start with `orders`."""
    scope = {
        "basins": {"exact": DEFAULT_BASIN},
        "streams": {"prefix": "orders"},
        "op_groups": {"stream": {"read": True, "write": can_write}},
    }
    response = server.basin().send("POST", "/access-tokens", {"id": name, "scope": scope})
    assert response.status == 201, response
    return log_in(server, name, response.json()["access_token"])


def transact(client, value):
    producer = tracked(client.producer({"transactional.id": "unrelated-id"}))
    producer.init_transactions(60)
    producer.begin_transaction()
    producer.produce("orders", value)
    producer.commit_transaction(60)


def consume_and_commit(client):
    consumer = tracked(Consumer(client.settings({"group.id": "unrelated-group", "auto.offset.reset": "earliest"})))
    consumer.subscribe(["orders"])
    (message,) = poll(consumer, 1)
    consumer.commit(asynchronous=False)
    return message.value()


def delete_group(client):
    admin = client.admin()
    admin.delete_consumer_groups(["unrelated-group"])["unrelated-group"].result(60)


def assert_denied(code, action, *arguments):
    with pytest.raises(KafkaException) as raised:
        action(*arguments)
    assert raised.value.args[0].code() == code


def test_old_tokens_keep_their_rights_to_groups_and_transactional_ids(tmp_path, driver):
    server = KafkaNode(tmp_path, driver, root_token=ROOT)
    server.binary = os.environ["PREVIOUS_RELEASE_BIN"]
    with server:
        log_in(server, "root", ROOT).create_topic(name="orders")
        reader, writer = issue(server, "old-reader", False), issue(server, "old-writer", True)
        transact(writer, b"before")
        assert consume_and_commit(reader) == b"before"
        close_clients()
        server.binary = None

        # The new tokens raise the feature level, so the second restart finds both formats.
        for number, consumer in enumerate([reader, writer]):
            server.restart()
            new = issue(server, f"new-{number}", True)
            assert_denied(KafkaError.TRANSACTIONAL_ID_AUTHORIZATION_FAILED, transact, new, b"denied")
            assert_denied(KafkaError.TRANSACTIONAL_ID_AUTHORIZATION_FAILED, transact, reader, b"denied")
            assert_denied(KafkaError.GROUP_AUTHORIZATION_FAILED, delete_group, new)
            transact(writer, b"after %d" % number)
            assert consume_and_commit(consumer) == b"after %d" % number
            close_clients()
        delete_group(reader)
        close_clients()
