// NATS JetStream: the official client with file storage, and an atomic batch for each batch of records. A
// single server syncs once for an atomic batch, but once for each record of a pipeline.
//
// A set has a subject for each stream. The subjects are partitioned over a few JetStream streams, which sync in
// parallel. Each of those has a durable consumer.

package main

import (
	"context"
	"errors"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

const (
	natsReadRecords     = 4000
	natsPartitionsCount = 3
)

// connectNats creates a stream that stores the subject, and returns a client of that stream's leader.
func connectNats(ctx context.Context, settings options, subject string) (client jetstream.JetStream, err error) {
	config := jetstream.StreamConfig{
		Name: settings.stream, Subjects: []string{subject}, Replicas: len(settings.addresses), AllowAtomicPublish: true,
		MaxConsumers: 2 * readersCount,
	}
	addresses := settings.addresses
	err = retry(ctx, func(ctx context.Context) error {
		connection, err := nats.Connect(strings.Join(addresses, ","),
			nats.DontRandomize(), nats.MaxReconnects(-1), nats.ReconnectWait(20*time.Millisecond))
		if err != nil {
			return err
		}
		if client, err = jetstream.New(connection, jetstream.WithDefaultTimeout(time.Minute)); err != nil {
			return err
		}
		created, err := client.CreateStream(ctx, config)
		if err == nil && config.Replicas > 1 && created.CachedInfo().Cluster.Leader != connection.ConnectedServerName() {
			addresses = slices.Concat(addresses[1:], addresses[:1])
			err = errors.New("the server does not lead the stream")
		}
		if err != nil {
			connection.Close()
		}
		return err
	})
	return client, err
}

type natsStream struct {
	client jetstream.JetStream
	name   string
}

func openNats(ctx context.Context, settings options) (stream, error) {
	client, err := connectNats(ctx, settings, settings.stream)
	return &natsStream{client, settings.stream}, err
}

func (n *natsStream) append(ctx context.Context, records [][]byte) error {
	if len(records) == 1 {
		_, err := n.client.Publish(ctx, n.name, records[0])
		return err
	}
	id := strings.TrimPrefix(nats.NewInbox(), nats.InboxPrefix)
	message := func(index int) *nats.Msg {
		header := nats.Header{"Nats-Batch-Id": {id}, "Nats-Batch-Sequence": {strconv.Itoa(index + 1)}}
		return &nats.Msg{Subject: n.name, Header: header, Data: records[index]}
	}
	for index := range len(records) - 1 {
		if err := n.client.Conn().PublishMsg(message(index)); err != nil {
			return err
		}
	}
	last := message(len(records) - 1)
	last.Header.Set("Nats-Batch-Commit", "1")
	_, err := n.client.PublishMsg(ctx, last)
	return err
}

func (n *natsStream) read(ctx context.Context, receive func([]byte) bool) error {
	// By default, the server would keep the consumer for five minutes, during later measurements.
	config := jetstream.OrderedConsumerConfig{InactiveThreshold: 3 * time.Second}
	consumer, err := n.client.OrderedConsumer(ctx, n.name, config)
	if err != nil {
		return err
	}
	messages, err := consumer.Messages(jetstream.PullMaxMessages(natsReadRecords))
	if err != nil {
		return err
	}
	defer messages.Stop()
	for {
		message, err := messages.Next()
		if err != nil || !receive(message.Data()) {
			return err
		}
	}
}

func (n *natsStream) follow(ctx context.Context, receive func([]byte)) error {
	return n.read(ctx, forever(receive))
}

type natsSet []natsPartition

type natsPartition struct {
	settings options
	client   jetstream.JetStream
}

func openNatsSet(ctx context.Context, settings options) (_ streamSet, err error) {
	opened := make(natsSet, natsPartitionsCount)
	for index := range opened {
		own := settings
		own.stream += "-" + strconv.Itoa(index)
		opened[index].settings = own
		if opened[index].client, err = connectNats(ctx, own, own.stream+".*"); err != nil {
			return nil, err
		}
	}
	return opened, nil
}

func (n natsSet) append(ctx context.Context, index int, record []byte) error {
	partition := &n[index%len(n)]
	_, err := partition.client.Publish(ctx, partition.settings.stream+"."+strconv.Itoa(index), record)
	return err
}

func (n natsSet) consume(ctx context.Context, receive func([]byte)) error {
	errs := make(chan error)
	for _, partition := range n {
		go func() { errs <- partition.consume(ctx, receive) }()
	}
	return <-errs
}

func (n natsPartition) consume(ctx context.Context, receive func([]byte)) error {
	name := n.settings.stream
	client, err := connectNats(ctx, n.settings, name+".*")
	if err != nil {
		return err
	}
	// By default, each record needs an acknowledgement. One for all records of a second delays deliveries far more.
	consumer, err := client.CreateConsumer(ctx, name, jetstream.ConsumerConfig{Durable: name})
	if err != nil {
		return err
	}
	// A new consumer in a cluster may ignore its first request. The client repeats that after missed heartbeats.
	messages, err := consumer.Messages(jetstream.PullMaxMessages(natsReadRecords),
		jetstream.PullHeartbeat(time.Second), jetstream.WithMessagesErrOnMissingHeartbeat(false))
	if err != nil {
		return err
	}
	defer messages.Stop()
	for {
		message, err := messages.Next()
		if err != nil {
			return err
		}
		receive(message.Data())
		if err := message.Ack(); err != nil {
			return err
		}
	}
}
