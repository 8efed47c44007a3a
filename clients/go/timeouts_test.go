package millrace

import (
	"context"
	"errors"
	"strings"
	"sync"
	"testing"
	"time"
)

// A manualDeadline is a context whose deadline passes when the test calls expire.
type manualDeadline struct {
	context.Context
	done   chan struct{}
	expire func()
}

func newManualDeadline() *manualDeadline {
	done := make(chan struct{})
	return &manualDeadline{context.Background(), done, sync.OnceFunc(func() { close(done) })}
}

func (d *manualDeadline) Done() <-chan struct{} { return d.done }

func (d *manualDeadline) Err() error {
	select {
	case <-d.done:
		return context.DeadlineExceeded
	default:
		return nil
	}
}

func expectWait(t *testing.T, err error, stream *Stream, awaited string) {
	t.Helper()
	want := "the client was waiting for " + awaited + " " + stream.route.client.nodes.all[0].address
	if !errors.Is(err, context.DeadlineExceeded) || !strings.Contains(err.Error(), want) {
		t.Errorf("got %v, want a deadline with %q", err, want)
	}
}

func TestDeadlineOfAnAppendNamesItsNode(t *testing.T) {
	for _, bodyBytes := range []int{1, 2 * coalescedBytesMax} {
		server := &scriptedServer{gate: make(chan struct{})}
		stream := server.stream(t)
		ctx := newManualDeadline()
		stream.route.client.config.OnAttempt = func(_ context.Context, attempt Attempt) {
			if attempt.Operation == operationLocate {
				ctx.expire()
			}
		}
		_, err := stream.Append(ctx, filledRecord(1, bodyBytes))
		expectWait(t, err, stream, awaitedAck)
		close(server.gate)
	}
}

func TestDeadlineDuringTheBackoffNamesTheNodeThatRefused(t *testing.T) {
	stream := (&scriptedServer{script: []error{refusal(errRateLimited, true, true)}}).stream(t)
	ctx := newManualDeadline()
	stream.route.client.config.OnAttempt = func(_ context.Context, attempt Attempt) {
		if attempt.Err != nil {
			ctx.expire()
		}
	}
	_, err := stream.Append(ctx, Record{})
	expectWait(t, err, stream, awaitedRetry)
}

func TestAppendThatExpiresInTheQueueIsAnAttemptWithoutANode(t *testing.T) {
	stream := (&scriptedServer{}).stream(t)
	fillGroup(t, stream.route.client.admission, 0)
	ctx := newManualDeadline()
	var last Attempt
	stream.route.client.config.OnAttempt = func(_ context.Context, attempt Attempt) {
		last = attempt
		time.AfterFunc(time.Millisecond, ctx.expire)
	}
	_, err := stream.Append(ctx, Record{})
	expectWait(t, err, stream, awaitedRoom)
	expect(t, last.Node, "")
	expect(t, last.QueueTime > 0 && last.Err.NoEffect, true)
}

func TestDeadlineOfAWaitForAProducerNamesItsNode(t *testing.T) {
	server := &scriptedServer{gate: make(chan struct{})}
	defer close(server.gate)
	stream := server.stream(t)
	producer, err := stream.NewProducer(t.Context(), ProducerOptions{BufferBytes: 1})
	must(t, err)
	ticket, err := producer.Send(t.Context(), Record{})
	must(t, err)
	ctx := newManualDeadline()
	ctx.expire()
	_, err = producer.Send(ctx, Record{})
	expectWait(t, err, stream, awaitedRoom)
	_, err = ticket.Wait(ctx)
	expectWait(t, err, stream, awaitedAck)
	expectWait(t, producer.Flush(ctx), stream, awaitedAck)
	expectWait(t, producer.Close(ctx), stream, awaitedAck)
}

func TestObservationWithoutAHookAllocatesNothing(t *testing.T) {
	client := (&scriptedServer{}).stream(t).route.client
	expect(t, client.observe(t.Context(), operationAppend, "a-basin-1", "a-stream", false), nil)
}
