// Apache Kafka, and Millrace through the Kafka protocol: franz-go with an idempotent producer and acks=all.
//
// A stream is a topic with one partition. Kafka advises few topics, so a set is one topic with a key for each stream,
// and a consumer group. It has only one partition for each node, because Kafka syncs each partition separately.

package main

import (
	"context"
	"errors"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

func connectKafka(settings options, more ...kgo.Opt) (*kgo.Client, error) {
	return kgo.NewClient(append(more,
		kgo.SeedBrokers(settings.addresses...), kgo.DefaultProduceTopic(settings.stream),
		// The client still combines the records that wait for a request in flight.
		kgo.ProducerLinger(0), kgo.ProducerBatchCompression(kgo.NoCompression()),
		// With the defaults, a failover would measure the client's delays.
		kgo.MetadataMinAge(50*time.Millisecond),
		kgo.RetryBackoffFn(func(int) time.Duration { return 20 * time.Millisecond }),
		kgo.UnknownTopicRetries(-1), kgo.FetchMaxPartitionBytes(8<<20),
	)...)
}

type kafkaStream struct {
	client *kgo.Client
	topic  string
}

func openKafka(_ context.Context, settings options) (stream, error) {
	client, err := connectKafka(settings, kgo.AllowAutoTopicCreation())
	return &kafkaStream{client, settings.stream}, err
}

func (k *kafkaStream) append(ctx context.Context, records [][]byte) error {
	messages := make([]*kgo.Record, len(records))
	for index, record := range records {
		messages[index] = kgo.SliceRecord(record)
	}
	return k.client.ProduceSync(ctx, messages...).FirstErr()
}

func (k *kafkaStream) read(ctx context.Context, receive func([]byte) bool) error {
	k.client.AddConsumePartitions(map[string]map[int32]kgo.Offset{k.topic: {0: kgo.NewOffset().At(0)}})
	return pollKafka(ctx, k.client, receive)
}

func (k *kafkaStream) follow(ctx context.Context, receive func([]byte)) error {
	return k.read(ctx, forever(receive))
}

func pollKafka(ctx context.Context, client *kgo.Client, receive func([]byte) bool) error {
	for {
		fetches := client.PollFetches(ctx)
		// The client joins again by itself while Kafka creates its topic of offsets.
		if err := fetches.Err(); err != nil && !kerr.IsRetriable(err) {
			return err
		}
		for record := range fetches.RecordsAll() {
			if !receive(record.Value) {
				return nil
			}
		}
	}
}

type kafkaSet struct {
	settings options
	client   *kgo.Client
}

func openKafkaSet(ctx context.Context, settings options) (streamSet, error) {
	return openTopic(ctx, settings, len(settings.addresses))
}

// openKafkaPartitions gives each stream a partition of its own, which Millrace stores as a real stream.
func openKafkaPartitions(ctx context.Context, settings options) (streamSet, error) {
	return openTopic(ctx, settings, streamsCount, kgo.RecordPartitioner(kgo.ManualPartitioner()))
}

func openTopic(ctx context.Context, settings options, partitionsCount int, more ...kgo.Opt) (streamSet, error) {
	client, err := connectKafka(settings, more...)
	if err != nil {
		return nil, err
	}
	request := kmsg.NewPtrCreateTopicsRequest()
	request.Topics = []kmsg.CreateTopicsRequestTopic{
		{Topic: settings.stream, NumPartitions: int32(partitionsCount), ReplicationFactor: -1},
	}
	response, err := request.RequestWith(ctx, client)
	if err != nil {
		return nil, err
	}
	if err := kerr.ErrorForCode(response.Topics[0].ErrorCode); err != nil && !errors.Is(err, kerr.TopicAlreadyExists) {
		return nil, err
	}
	return &kafkaSet{settings, client}, nil
}

func (k *kafkaSet) append(ctx context.Context, index int, record []byte) error {
	// Only the manual partitioner uses this partition. The default one hashes the key.
	message := &kgo.Record{Key: []byte(strconv.Itoa(index)), Value: record, Partition: int32(index)}
	return k.client.ProduceSync(ctx, message).FirstErr()
}

func (k *kafkaSet) consume(ctx context.Context, receive func([]byte)) error {
	name := k.settings.stream
	// Millrace's own client commits at the same interval.
	client, err := connectKafka(k.settings,
		kgo.ConsumerGroup(name), kgo.ConsumeTopics(name), kgo.AutoCommitInterval(time.Second))
	if err != nil {
		return err
	}
	return pollKafka(ctx, client, forever(receive))
}
