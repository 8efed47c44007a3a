// Millrace through gRPC: its own Go client, with one idempotent producer that all writers share.

package main

import (
	"context"

	millrace "millrace.dev/clients/go"
)

type grpcStream struct {
	stream   *millrace.Stream
	producer *millrace.Producer
}

func openGrpc(ctx context.Context, settings options) (stream, error) {
	var config millrace.Config
	for _, address := range settings.addresses {
		config.Endpoints = append(config.Endpoints, "http://"+address)
	}
	client, err := millrace.New(config)
	if err != nil {
		return nil, err
	}
	opened := &grpcStream{stream: client.Stream(basin, settings.stream)}
	if err = client.EnsureBasin(ctx, basin); err != nil {
		return nil, err
	}
	if err = opened.stream.Ensure(ctx); err != nil {
		return nil, err
	}
	opened.producer, err = opened.stream.NewProducer(ctx, millrace.ProducerOptions{})
	return opened, err
}

func (g *grpcStream) append(ctx context.Context, records [][]byte) (err error) {
	var last millrace.Ticket
	for _, record := range records {
		if last, err = g.producer.Send(ctx, millrace.Record{Body: record}); err != nil {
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
