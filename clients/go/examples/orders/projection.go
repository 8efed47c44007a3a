package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log"
	"os"
	"path/filepath"

	millrace "millrace.example/clients/go"
)

// A row stands for a row in a database. It is a file with one line, such as "accounts/alice 70 3".
type row struct {
	stream  string
	balance int64
	// The balance includes the records before this sequence number.
	next uint64
}

func project(ctx context.Context, client *millrace.Client, directory string) error {
	if err := os.MkdirAll(directory, 0o755); err != nil {
		return err
	}
	handle := func(_ context.Context, batch millrace.Batch) error { return update(directory, batch) }
	return client.Run(ctx, basin, "balances", handle, millrace.RunOptions{Concurrency: 8})
}

func update(directory string, batch millrace.Batch) error {
	if batch.Missed > 0 {
		log.Fatalf("%d records of %s are missing", batch.Missed, batch.Stream)
	}
	path := filepath.Join(directory, fmt.Sprint(batch.StreamID))
	current, err := load(path, batch.Stream)
	if err != nil {
		return err
	}
	for _, record := range batch.Records {
		if record.SeqNum < current.next {
			continue
		}
		stored, err := parseEvent(record.Body)
		if err != nil {
			return err
		}
		current.balance += stored.change()
		current.next = record.SeqNum + 1
	}
	return current.save(path)
}

func load(path, stream string) (row, error) {
	r := row{stream: stream}
	text, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return r, nil
	} else if err != nil {
		return r, err
	}
	_, err = fmt.Sscan(string(text), &r.stream, &r.balance, &r.next)
	return r, err
}

// save replaces the balance and the sequence number atomically.
func (r row) save(path string) error {
	draft := filepath.Join(filepath.Dir(path), "."+filepath.Base(path))
	if err := os.WriteFile(draft, fmt.Appendln(nil, r.stream, r.balance, r.next), 0o644); err != nil {
		return err
	}
	return os.Rename(draft, path)
}
