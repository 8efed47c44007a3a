package millrace_test

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"os"
	"testing"
	"time"

	millrace "millrace.example/clients/go"
	"millrace.example/clients/go/millracepb"
)

const basin = "go-examples"

var (
	ctx    = context.Background()
	client *millrace.Client
)

// The examples run only if MILLRACE_ENDPOINT names an empty server.
func TestMain(m *testing.M) {
	if endpoint := os.Getenv("MILLRACE_ENDPOINT"); endpoint == "" {
		flag.Set("test.skip", "^Example")
	} else {
		var err error
		client, err = millrace.New(millrace.Config{Endpoints: []string{endpoint}})
		check(err)
		check(client.EnsureBasin(ctx, basin))
	}
	m.Run()
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func Example() {
	client, err := millrace.New(millrace.Config{Endpoints: []string{os.Getenv("MILLRACE_ENDPOINT")}})
	check(err)
	defer client.Close()
	check(client.EnsureBasin(ctx, "my-first-basin"))
	stream := client.Stream("my-first-basin", "greetings")
	check(stream.Ensure(ctx))

	_, err = stream.Append(ctx, millrace.Record{Body: []byte("hi")}, millrace.Record{Body: []byte("bye")})
	check(err)

	for record, err := range stream.Read(ctx, millrace.ReadOptions{}) {
		check(err)
		fmt.Println(record.SeqNum, string(record.Body))
	}
	// Output:
	// 0 hi
	// 1 bye
}

func ExampleProducer() {
	stream := client.Stream(basin, "measurements")
	check(stream.Ensure(ctx))
	producer, err := stream.NewProducer(ctx, millrace.ProducerOptions{})
	check(err)
	for number := range 10_000 {
		_, err := producer.Send(ctx, millrace.Record{Body: fmt.Append(nil, number)})
		check(err)
	}
	// Close returns nil only if every record is durable.
	check(producer.Close(ctx))

	lastTwo := millrace.ReadOptions{Start: millrace.FromTail(2), Follow: true, Count: 2}
	for record, err := range stream.Read(ctx, lastTwo) {
		check(err)
		fmt.Println(record.SeqNum, string(record.Body))
	}
	// Output:
	// 9998 9998
	// 9999 9999
}

func ExampleClient_Run() {
	check(client.CreateConsumer(ctx, basin, "mailer", "outbox/", true))
	outbox := client.Stream(basin, "outbox/ada")
	check(outbox.Ensure(ctx))
	_, err := outbox.Append(ctx, millrace.Record{Body: []byte("welcome")})
	check(err)

	running, stop := context.WithCancel(ctx)
	defer stop()
	send := func(_ context.Context, batch millrace.Batch) error {
		if batch.Attempt == 1 {
			return &millrace.RetryLater{Delay: 10 * time.Millisecond, Err: errors.New("the mail server is busy")}
		}
		for _, record := range batch.Records {
			fmt.Println(batch.Stream, string(record.Body), "at attempt", batch.Attempt)
		}
		stop()
		return nil
	}
	check(client.Run(running, basin, "mailer", send, millrace.RunOptions{Concurrency: 32}))
	// Output: outbox/ada welcome at attempt 2
}

func ExampleClient_SeekConsumer() {
	check(client.CreateConsumer(ctx, basin, "biller", "invoices/", true))
	name := "invoices/ada"
	invoices := client.Stream(basin, name)
	check(invoices.Ensure(ctx))
	_, err := invoices.Append(ctx, millrace.Record{Body: []byte("malformed")}, millrace.Record{Body: []byte("valid")})
	check(err)

	// Skip one record, but only while the consumer is still at it.
	position := uint64(0)
	skip := &millracepb.SeekConsumerRequest{
		Basin: basin, Consumer: "biller", Stream: &name, IfPosition: &position,
		Target: &millracepb.SeekConsumerRequest_SeqNum{SeqNum: position + 1},
	}
	_, err = client.SeekConsumer(ctx, skip)
	check(err)
	_, err = client.SeekConsumer(ctx, skip)
	fmt.Println(errors.Is(err, millrace.ErrSeekConflict))
	// Output: true
}

func ExampleClient_Consume() {
	check(client.CreateConsumer(ctx, basin, "indexer", "rooms/", false))
	room := client.Stream(basin, "rooms/lobby")
	check(room.Ensure(ctx))
	_, err := room.Append(ctx, millrace.Record{Body: []byte("hello")})
	check(err)

	subscription, err := client.Consume(ctx, basin, "indexer", millrace.SubscribeOptions{})
	check(err)
	event, err := subscription.Next(ctx)
	check(err)
	for _, record := range event.Records {
		fmt.Println(event.Stream, string(record.Body))
	}
	subscription.Ack(event)
	check(subscription.Close(ctx))
	// Output: rooms/lobby hello
}

func ExampleClient_Subscribe() {
	subscription, err := client.Subscribe(ctx, basin, "devices/", millrace.SubscribeOptions{})
	check(err)
	defer subscription.Close(ctx)

	device := client.Stream(basin, "devices/17")
	check(device.Ensure(ctx))
	unit := millrace.Header{Name: []byte("unit"), Value: []byte("kelvin")}
	_, err = device.Append(ctx, millrace.Record{Headers: []millrace.Header{unit}, Body: []byte("293")})
	check(err)

	event, err := subscription.Next(ctx)
	check(err)
	fmt.Printf("%s %s %s\n", event.Stream, event.Records[0].Body, event.Records[0].Headers[0].Value)
	// Output: devices/17 293 kelvin
}

func ExampleStream_AcquireLease() {
	stream := client.Stream(basin, "orders")
	check(stream.Ensure(ctx))
	lease, err := stream.AcquireLease(ctx, millrace.LeaseOptions{Holder: "writer-1", Duration: time.Minute})
	check(err)
	_, err = stream.AppendIf(lease.Context(), lease.Conditions(), millrace.Record{Body: []byte("first")})
	check(err)

	_, err = stream.AcquireLease(ctx, millrace.LeaseOptions{Holder: "writer-2", Duration: time.Minute})
	fmt.Println(errors.Is(err, millrace.ErrLeaseHeld))

	check(lease.Release(ctx))
	_, err = stream.AppendIf(ctx, lease.Conditions(), millrace.Record{Body: []byte("late")})
	fmt.Println(errors.Is(err, millrace.ErrFencingTokenMismatch), errors.Is(err, millrace.ErrNoEffect))
	// Output:
	// true
	// true true
}

func ExampleStream_AppendOnceIf() {
	election := client.Stream(basin, "writer")
	account := client.Stream(basin, "accounts/ada")
	check(errors.Join(election.Ensure(ctx), account.Ensure(ctx)))
	order := millrace.Record{Body: []byte("buy 3")}

	first, err := election.AcquireLease(ctx, millrace.LeaseOptions{Holder: "writer-1", Duration: time.Minute})
	check(err)
	asFirst := millrace.Conditions{Epoch: first.Generation()}
	_, err = account.AppendOnceIf(ctx, "order-1", asFirst, order)
	check(errors.Join(err, first.Release(ctx)))

	// The standby does not know whether the first order is stored, so it repeats that.
	second, err := election.AcquireLease(ctx, millrace.LeaseOptions{Holder: "writer-2", Duration: time.Minute})
	check(err)
	defer second.Release(ctx)
	for _, key := range []string{"order-1", "order-2"} {
		ack, err := account.AppendOnceIf(ctx, key, millrace.Conditions{Epoch: second.Generation()}, order)
		check(err)
		fmt.Println(key, ack.Start.SeqNum, ack.IsRepeat)
	}

	_, err = account.AppendOnceIf(ctx, "order-3", asFirst, order)
	fmt.Println(errors.Is(err, millrace.ErrEpochMismatch))
	// Output:
	// order-1 0 true
	// order-2 1 false
	// true
}

func ExampleClient_Conn() {
	check(client.Stream(basin, "jobs/1").Ensure(ctx))
	streams := millracepb.NewStreamServiceClient(client.Conn())
	page, err := streams.ListStreams(ctx, &millracepb.ListStreamsRequest{Basin: basin, Prefix: "jobs/"})
	check(err)
	fmt.Println(page.Streams[0].Name)
	// Output: jobs/1
}

func ExampleStream_EnsureWith() {
	stream := client.Stream(basin, "metrics")
	for _, bytes := range []uint64{1 << 30, 1 << 20} {
		check(stream.EnsureWith(ctx, &millracepb.StreamConfig{RetentionBytes: &bytes}))
	}

	// The second call has changed nothing.
	request := &millracepb.GetStreamRequest{Basin: basin, Stream: "metrics"}
	response, err := millracepb.NewStreamServiceClient(client.Conn()).GetStream(ctx, request)
	check(err)
	fmt.Println(response.GetConfig().GetRetentionBytes())
	// Output: 1073741824
}
