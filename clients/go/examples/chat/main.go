// Chat is the application of the tutorial docs/getting-started/chat.md. Each room is a stream, and the indexers share
// all rooms.
package main

import (
	"cmp"
	"context"
	"errors"
	"log"
	"os"
	"os/signal"
	"syscall"

	millrace "millrace.example/clients/go"
)

const usage = `usage:
  chat post ROOM AUTHOR     post each line of standard input
  chat follow ROOM          print the last ten messages, and then new ones
  chat index NAME           index a share of the rooms, as the indexer with this name
  chat search WORD          print the messages that contain a word`

func main() {
	log.SetFlags(0)
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	// A second signal ends the process at once, even while it waits for input.
	context.AfterFunc(ctx, stop)
	if err := run(ctx, os.Args[1:]); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context, arguments []string) error {
	client, err := millrace.New(millrace.Config{
		Endpoints: []string{cmp.Or(os.Getenv("S2_ACCOUNT_ENDPOINT"), "http://127.0.0.1:8080")},
		Token:     os.Getenv("S2_ACCESS_TOKEN"),
	})
	if err != nil {
		return err
	}
	defer client.Close()

	switch count := len(arguments); {
	case count == 3 && arguments[0] == "post":
		return post(ctx, client, arguments[1], arguments[2])
	case count == 2 && arguments[0] == "follow":
		return follow(ctx, client, arguments[1])
	case count == 2 && arguments[0] == "index":
		return index(ctx, client, arguments[1])
	case count == 2 && arguments[0] == "search":
		return search(ctx, client, arguments[1])
	}
	return errors.New(usage)
}

// unlessInterrupted returns nil for the error with which Ctrl-C ends a command that would otherwise run forever.
func unlessInterrupted(err error) error {
	if errors.Is(err, context.Canceled) {
		return nil
	}
	return err
}
