// Tests the server at `S2_TARGET` with S2's Go SDK, which uses HTTP/2 with prior knowledge. This file has the shared
// helpers: clients, per-test streams and batches.

package rest

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/s2-streamstore/s2-sdk-go/s2"
)

// A test that runs longer than this is considered hung.
const testSecondsMax = 90

func TestMain(m *testing.M) {
	if os.Getenv("S2_TARGET") == "" {
		fmt.Fprintln(os.Stderr, "set S2_TARGET to the server's URL, e.g. http://127.0.0.1:8080")
		os.Exit(2)
	}
	os.Exit(m.Run())
}

// start marks the test as parallel, which is safe because each test has its own basins, and returns its context.
func start(t *testing.T) context.Context {
	t.Parallel()
	ctx, cancel := context.WithTimeout(context.Background(), testSecondsMax*time.Second)
	t.Cleanup(cancel)
	return ctx
}

func clientWith(token string, options s2.ClientOptions) *s2.Client {
	target := os.Getenv("S2_TARGET")
	options.Endpoints = &s2.Endpoints{Account: target, Basin: target}
	created, err := s2.New(token, &options)
	if err != nil {
		panic(err)
	}
	return created
}

func client() *s2.Client {
	return clientWith("ignored", s2.ClientOptions{})
}

func unique(prefix string) string {
	random := make([]byte, 8)
	if _, err := rand.Read(random); err != nil {
		panic(err)
	}
	return fmt.Sprintf("%s-%x", prefix, random)
}

// must returns the value of a call that must succeed. Usage: `must(call())(t)`.
func must[T any](value T, err error) func(*testing.T) T {
	return func(t *testing.T) T {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return value
	}
}

func expectOK(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func equal[T comparable](t *testing.T, got, expected T) {
	t.Helper()
	if got != expected {
		t.Fatalf("got %v, expected %v", got, expected)
	}
}

// expectError checks that err is a server error with the given status and code.
func expectError(t *testing.T, err error, status int, code string) {
	t.Helper()
	var serverError *s2.ServerError
	if !errors.As(err, &serverError) || serverError.Status != status || serverError.Code != code {
		t.Fatalf("got %v, expected %d %s", err, status, code)
	}
}

func newBasin(t *testing.T, ctx context.Context, s *s2.Client, config *s2.BasinConfig) *s2.BasinClient {
	t.Helper()
	name := unique("go")
	must(s.Basins.Create(ctx, s2.CreateBasinArgs{Basin: s2.BasinName(name), Config: config}))(t)
	return s.Basin(name)
}

func newStreamWithConfig(t *testing.T, ctx context.Context, s *s2.Client, config *s2.StreamConfig) *s2.StreamClient {
	t.Helper()
	basin := newBasin(t, ctx, s, nil)
	must(basin.Streams.Create(ctx, s2.CreateStreamArgs{Stream: "stream", Config: config}))(t)
	return basin.Stream("stream")
}

func newStream(t *testing.T, ctx context.Context) *s2.StreamClient {
	t.Helper()
	return newStreamWithConfig(t, ctx, client(), nil)
}

func batch(bodies ...string) *s2.AppendInput {
	input := &s2.AppendInput{}
	for _, body := range bodies {
		input.Records = append(input.Records, s2.AppendRecord{Body: []byte(body)})
	}
	return input
}

func command(record s2.AppendRecord) *s2.AppendInput {
	return &s2.AppendInput{Records: []s2.AppendRecord{record}}
}

func from(seqNum uint64) *s2.ReadOptions {
	return &s2.ReadOptions{Start: s2.ReadFromSeqNum(seqNum)}
}

func bodies(records []s2.SequencedRecord) string {
	texts := make([]string, len(records))
	for i, record := range records {
		texts[i] = string(record.Body)
	}
	return strings.Join(texts, " ")
}
