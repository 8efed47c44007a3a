package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"regexp"

	millrace "millrace.example/clients/go"
)

const (
	basin      = "chat-tutorial"
	roomPrefix = "rooms/"
)

// The index uses the names of rooms in file names.
var validRoom = regexp.MustCompile(`^[a-z0-9-]{1,64}$`)

// openRoom returns the stream of a room, and creates it if necessary.
func openRoom(ctx context.Context, client *millrace.Client, room string) (*millrace.Stream, error) {
	if !validRoom.MatchString(room) {
		return nil, errors.New("the name of a room has 1 to 64 lowercase letters, digits and hyphens")
	}
	if err := client.EnsureBasin(ctx, basin); err != nil {
		return nil, err
	}
	stream := client.Stream(basin, roomPrefix+room)
	return stream, stream.Ensure(ctx)
}

// post appends each line of standard input to a room. If it succeeds, all of them are durable.
func post(ctx context.Context, client *millrace.Client, room, author string) error {
	stream, err := openRoom(ctx, client, room)
	if err != nil {
		return err
	}
	producer, err := stream.NewProducer(ctx, millrace.ProducerOptions{})
	if err != nil {
		return err
	}
	headers := []millrace.Header{{Name: []byte("author"), Value: []byte(author)}}
	lines := bufio.NewScanner(os.Stdin)
	for err == nil && lines.Scan() {
		_, err = producer.Send(ctx, millrace.Record{Headers: headers, Body: lines.Bytes()})
	}
	return errors.Join(producer.Close(ctx), err, lines.Err())
}

// follow prints the last messages of a room, and then each new one.
func follow(ctx context.Context, client *millrace.Client, room string) error {
	stream, err := openRoom(ctx, client, room)
	if err != nil {
		return err
	}
	options := millrace.ReadOptions{Start: millrace.FromTail(10), Follow: true}
	for record, err := range stream.Read(ctx, options) {
		if err != nil {
			return unlessInterrupted(err)
		}
		printMessage(room, record)
	}
	return nil
}

func printMessage(room string, record millrace.Record) {
	if record.IsCommand() {
		return
	}
	author := "unknown"
	for _, header := range record.Headers {
		if string(header.Name) == "author" {
			author = string(header.Value)
		}
	}
	fmt.Printf("%s #%d <%s> %s\n", room, record.SeqNum, author, record.Body)
}
