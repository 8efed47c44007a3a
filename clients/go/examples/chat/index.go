package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"unicode"

	millrace "millrace.example/clients/go"
)

const (
	// The index has a directory for each word, and in it an empty file ROOM.SEQ_NUM.STREAM_ID for each message with
	// that word.
	indexDirectory = "chat-index"
	// Longer words are not indexed, because the length of a file name is limited.
	wordBytesMax = 100
)

// index adds the messages of this process's share of the rooms to the index, until the context ends.
func index(ctx context.Context, client *millrace.Client, name string) error {
	if err := client.EnsureBasin(ctx, basin); err != nil {
		return err
	}
	const fromEarliest = true
	if err := client.CreateConsumer(ctx, basin, "indexer", roomPrefix, fromEarliest); err != nil {
		return err
	}
	options := millrace.RunOptions{Concurrency: 8}
	options.MemberName = name
	return client.Run(ctx, basin, "indexer", indexBatch, options)
}

// indexBatch indexes the next messages of one room. After an error, that room is retried later.
func indexBatch(_ context.Context, batch millrace.Batch) error {
	room := strings.TrimPrefix(batch.Stream, roomPrefix)
	if !validRoom.MatchString(room) {
		return nil
	}
	return addMessages(room, batch.StreamID, batch.Records)
}

// addMessages durably adds messages to the index. Adding a message again changes nothing.
func addMessages(room string, streamID uint64, records []millrace.Record) error {
	changed := map[string]bool{}
	for _, record := range records {
		for _, word := range words(record) {
			directory := filepath.Join(indexDirectory, word)
			entry := filepath.Join(directory, fmt.Sprintf("%s.%020d.%d", room, record.SeqNum, streamID))
			if err := errors.Join(os.MkdirAll(directory, 0o755), os.WriteFile(entry, nil, 0o644)); err != nil {
				return err
			}
			changed[directory], changed[indexDirectory], changed["."] = true, true, true
		}
	}
	for directory := range changed {
		if err := syncDirectory(directory); err != nil {
			return err
		}
	}
	return nil
}

func syncDirectory(path string) error {
	directory, err := os.Open(path)
	if err != nil {
		return err
	}
	return errors.Join(directory.Sync(), directory.Close())
}

// words returns the words of a message, in lower case.
func words(record millrace.Record) []string {
	if record.IsCommand() {
		return nil
	}
	isSeparator := func(each rune) bool { return !unicode.IsLetter(each) && !unicode.IsDigit(each) }
	all := strings.FieldsFunc(strings.ToLower(string(record.Body)), isSeparator)
	return slices.DeleteFunc(all, func(word string) bool { return len(word) > wordBytesMax })
}

// search prints the messages that contain a word, ordered by room and sequence number.
func search(ctx context.Context, client *millrace.Client, query string) error {
	terms := words(millrace.Record{Body: []byte(query)})
	if len(terms) != 1 {
		return fmt.Errorf("search for one word of at most %d bytes", wordBytesMax)
	}
	word := terms[0]
	entries, err := os.ReadDir(filepath.Join(indexDirectory, word))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	var positions []string
	for _, entry := range entries {
		positions = append(positions, strings.TrimSuffix(entry.Name(), filepath.Ext(entry.Name())))
	}
	// A room that was created again can have the same position under two stream IDs.
	for _, position := range slices.Compact(positions) {
		room, digits, _ := strings.Cut(position, ".")
		seqNum, err := strconv.ParseUint(digits, 10, 64)
		if err != nil {
			return fmt.Errorf("the index has an unknown entry %s", position)
		}
		if err := printMatch(ctx, client.Stream(basin, roomPrefix+room), room, seqNum, word); err != nil {
			return err
		}
	}
	return nil
}

// printMatch prints an indexed message, unless it has expired or its room was deleted.
func printMatch(ctx context.Context, stream *millrace.Stream, room string, seqNum uint64, word string) error {
	options := millrace.ReadOptions{Start: millrace.FromSeqNum(seqNum), Count: 1, AcceptGaps: true}
	for record, err := range stream.Read(ctx, options) {
		if err != nil && !errors.Is(err, millrace.ErrStreamNotFound) {
			return err
		}
		if record.SeqNum == seqNum && slices.Contains(words(record), word) {
			printMessage(room, record)
		}
	}
	return nil
}
