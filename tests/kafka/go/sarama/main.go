// Command sarama produces and consumes with IBM/sarama. test_client_matrix.py describes its arguments.
//
// `count BOOTSTRAP TOPIC` produces the numbers from 0 until its input ends, and prints each acknowledged one.
// `replicate BOOTSTRAP TOPIC FACTOR` changes the replication factor with the requests of Terraform's Kafka provider.
package main

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"log"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/IBM/sarama"
)

func main() {
	brokers, topic, config := strings.Split(os.Args[2], ","), os.Args[3], sarama.NewConfig()
	config.Producer.Return.Successes = true
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	config.Consumer.MaxWaitTime = 100 * time.Millisecond
	switch os.Args[1] {
	case "produce":
		check(config.Producer.Compression.UnmarshalText([]byte(os.Args[4])))
		produce(must(sarama.NewSyncProducer(brokers, config)), topic)
	case "count":
		count(must(sarama.NewSyncProducer(brokers, config)), topic)
	case "replicate":
		config.Version = sarama.V2_7_0_0
		replicate(must(sarama.NewClient(brokers, config)), topic, must(strconv.Atoi(os.Args[4])))
	default:
		consume(must(sarama.NewConsumerGroup(brokers, os.Args[4], config)), topic, must(strconv.Atoi(os.Args[5])))
	}
}

func produce(producer sarama.SyncProducer, topic string) {
	var messages []*sarama.ProducerMessage
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		key, value, _ := strings.Cut(lines.Text(), "\t")
		message := sarama.ProducerMessage{Topic: topic, Key: sarama.StringEncoder(key), Value: sarama.StringEncoder(value)}
		messages = append(messages, &message)
	}
	check(producer.SendMessages(messages))
	check(producer.Close())
}

func count(producer sarama.SyncProducer, topic string) {
	var isDone atomic.Bool
	go func() {
		must(io.ReadAll(os.Stdin))
		isDone.Store(true)
	}()
	for number := 0; !isDone.Load(); number++ {
		value := sarama.StringEncoder(strconv.Itoa(number))
		_, _, err := producer.SendMessage(&sarama.ProducerMessage{Topic: topic, Value: value})
		check(err)
		fmt.Println(number)
		time.Sleep(5 * time.Millisecond)
	}
	check(producer.Close())
}

func replicate(client sarama.Client, topic string, factor int) {
	admin := must(sarama.NewClusterAdminFromClient(client))
	partitions := must(client.Partitions(topic))
	var replicas []int32
	for _, broker := range client.Brokers()[:factor] {
		replicas = append(replicas, broker.ID())
	}
	check(admin.AlterPartitionReassignments(topic, slices.Repeat([][]int32{replicas}, len(partitions))))
	if pending := must(admin.ListPartitionReassignments(topic, partitions)); len(pending) > 0 {
		log.Fatal("reassignments are in progress: ", pending)
	}
	check(admin.Close())
}

func consume(group sarama.ConsumerGroup, topic string, count int) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	handler := printer{done: cancel}
	handler.remaining.Store(int64(count))
	for handler.remaining.Load() > 0 {
		check(ctx.Err())
		check(group.Consume(ctx, []string{topic}, &handler))
	}
	check(group.Close())
}

// printer prints messages, and calls done after the last one.
type printer struct {
	remaining atomic.Int64
	done      func()
}

func (*printer) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (*printer) Cleanup(sarama.ConsumerGroupSession) error { return nil }

func (p *printer) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for message := range claim.Messages() {
		fmt.Printf("%s\t%s\n", message.Key, message.Value)
		session.MarkMessage(message, "")
		if p.remaining.Add(-1) == 0 {
			p.done()
		}
	}
	return nil
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
