// Millrace through gRPC, with its own Go client. The writers of one stream share an idempotent producer. A set has real
// streams, a plain idempotent append for each record, and a named consumer.

package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	millrace "millrace.example/clients/go"
)

func connectGrpc(ctx context.Context, settings options) (*millrace.Client, error) {
	var config millrace.Config
	for _, address := range settings.addresses {
		config.Endpoints = append(config.Endpoints, "http://"+address)
	}
	client, err := millrace.New(config)
	if err != nil {
		return nil, err
	}
	return client, client.EnsureBasin(ctx, basin)
}

type grpcStream struct {
	stream *millrace.Stream
	// The first append creates the producer, so a reader has none.
	producer func() (*millrace.Producer, error)
}

func openGrpc(ctx context.Context, settings options) (stream, error) {
	client, err := connectGrpc(ctx, settings)
	if err != nil {
		return nil, err
	}
	opened := &grpcStream{stream: client.Stream(basin, settings.stream)}
	opened.producer = sync.OnceValues(func() (*millrace.Producer, error) {
		return opened.stream.NewProducer(ctx, millrace.ProducerOptions{})
	})
	return opened, opened.stream.Ensure(ctx)
}

func (g *grpcStream) append(ctx context.Context, records [][]byte) error {
	producer, err := g.producer()
	if err != nil {
		return err
	}
	var last millrace.Ticket
	for _, record := range records {
		if last, err = producer.Send(ctx, millrace.Record{Body: record}); err != nil {
			return err
		}
	}
	_, err = last.Wait(ctx)
	return err
}

func (g *grpcStream) read(ctx context.Context, receive func([]byte) bool) error {
	for record, err := range g.stream.Read(ctx, millrace.ReadOptions{}) {
		if err != nil || !receive(record.Body) {
			return err
		}
	}
	return nil
}

func (g *grpcStream) follow(ctx context.Context, receive func([]byte)) error {
	for record, err := range g.stream.Read(ctx, millrace.ReadOptions{Follow: true}) {
		if err != nil {
			return err
		}
		receive(record.Body)
	}
	return nil
}

type grpcSet struct {
	settings options
	handle   func(index int) *millrace.Stream
}

// openGrpcSet keeps one handle for each stream.
func openGrpcSet(ctx context.Context, settings options) (streamSet, error) {
	newHandle, err := createStreams(ctx, settings)
	if err != nil {
		return nil, err
	}
	kept := make([]*millrace.Stream, streamsCount)
	for index := range kept {
		kept[index] = newHandle(index)
	}
	return &grpcSet{settings, func(index int) *millrace.Stream { return kept[index] }}, nil
}

// openGrpcSetWithNewHandles takes a new handle for each append, as a web handler does.
func openGrpcSetWithNewHandles(ctx context.Context, settings options) (streamSet, error) {
	newHandle, err := createStreams(ctx, settings)
	return &grpcSet{settings, newHandle}, err
}

// A keyedSet gives each append a new idempotency key.
type keyedSet struct{ *grpcSet }

// A keyedAppender lets this program build with the client of version 0.8.0, which lacks the method.
type keyedAppender interface {
	AppendOnce(ctx context.Context, key string, records ...millrace.Record) (millrace.Ack, error)
}

func openGrpcSetWithKeys(ctx context.Context, settings options) (streamSet, error) {
	set, err := openGrpcSet(ctx, settings)
	if err != nil {
		return nil, err
	}
	return keyedSet{set.(*grpcSet)}, nil
}

func (k keyedSet) append(ctx context.Context, index int, record []byte) error {
	handle, ok := any(k.handle(index)).(keyedAppender)
	if !ok {
		return errors.New("this version of the client has no idempotency keys")
	}
	_, err := handle.AppendOnce(ctx, rand.Text(), millrace.Record{Body: record})
	return err
}

// createStreams creates the streams of a set, and returns a function that makes a new handle to one of them.
func createStreams(ctx context.Context, settings options) (func(index int) *millrace.Stream, error) {
	client, err := connectGrpc(ctx, settings)
	if err != nil {
		return nil, err
	}
	newHandle := func(index int) *millrace.Stream {
		return client.Stream(basin, fmt.Sprintf("%s/%d", settings.stream, index))
	}
	return newHandle, forEach(streamsCount, func(index int) error { return newHandle(index).Ensure(ctx) })
}

func (g *grpcSet) append(ctx context.Context, index int, record []byte) error {
	_, err := g.handle(index).Append(ctx, millrace.Record{Body: record})
	return err
}

func (g *grpcSet) follow(ctx context.Context, index int, receive func([]byte)) error {
	return (&grpcStream{stream: g.handle(index)}).follow(ctx, receive)
}

func (g *grpcSet) countRecords(ctx context.Context) (int64, error) {
	var count atomic.Int64
	err := forEach(streamsCount, func(index int) error {
		tail, err := g.handle(index).CheckTail(ctx)
		count.Add(int64(tail.SeqNum))
		return err
	})
	return count.Load(), err
}

func (g *grpcSet) consume(ctx context.Context, receive func([]byte)) error {
	client, err := connectGrpc(ctx, g.settings)
	if err != nil {
		return err
	}
	name := g.settings.stream
	if err := client.CreateConsumer(ctx, basin, name, name+"/", true); err != nil {
		return err
	}
	handle := func(_ context.Context, batch millrace.Batch) error {
		for _, record := range batch.Records {
			receive(record.Body)
		}
		return nil
	}
	return client.Run(ctx, basin, name, handle, millrace.RunOptions{})
}
