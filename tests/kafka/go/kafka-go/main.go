// Command kafka-go produces and consumes with segmentio/kafka-go. test_client_matrix.py describes its arguments.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/segmentio/kafka-go"
)

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	brokers, topic := strings.Split(os.Args[2], ","), os.Args[3]
	if os.Args[1] == "produce" {
		produce(ctx, brokers, topic, os.Args[4])
	} else {
		count, err := strconv.Atoi(os.Args[5])
		check(err)
		consume(ctx, brokers, topic, os.Args[4], count)
	}
}

func produce(ctx context.Context, brokers []string, topic, codec string) {
	// By default, the writer ignores keys and waits for no acknowledgement.
	writer := kafka.Writer{Addr: kafka.TCP(brokers...), Topic: topic, Balancer: &kafka.Hash{},
		RequiredAcks: kafka.RequireAll, BatchTimeout: 20 * time.Millisecond}
	check(writer.Compression.UnmarshalText([]byte(codec)))
	var messages []kafka.Message
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		key, value, _ := strings.Cut(lines.Text(), "\t")
		messages = append(messages, kafka.Message{Key: []byte(key), Value: []byte(value)})
	}
	check(writer.WriteMessages(ctx, messages...))
	check(writer.Close())
}

func consume(ctx context.Context, brokers []string, topic, group string, count int) {
	reader := kafka.NewReader(kafka.ReaderConfig{Brokers: brokers, Topic: topic, GroupID: group,
		MaxWait: 500 * time.Millisecond})
	messages := make([]kafka.Message, count)
	for index := range messages {
		message, err := reader.FetchMessage(ctx)
		check(err)
		fmt.Printf("%s\t%s\n", message.Key, message.Value)
		messages[index] = message
	}
	check(reader.CommitMessages(ctx, messages...))
	check(reader.Close())
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
