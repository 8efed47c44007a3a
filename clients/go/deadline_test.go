package millrace

import (
	"context"
	"errors"
	"math"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"millrace.example/clients/go/millracepb"
)

func contextWithTimeout(t *testing.T, timeout time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), timeout)
	t.Cleanup(cancel)
	return ctx
}

// sentTimeout appends a record, and returns the timeout that the server has received.
func sentTimeout(ctx context.Context, t *testing.T, server *scriptedServer, stream *Stream) time.Duration {
	_, err := stream.Append(ctx, Record{})
	must(t, err)
	return time.Duration(server.timeoutsMs[len(server.timeoutsMs)-1]) * time.Millisecond
}

func TestAppendSendsTheRestOfItsDeadline(t *testing.T) {
	server := &scriptedServer{}
	server.announcesTimeouts.Store(true)
	stream := server.stream(t)
	timeout := sentTimeout(contextWithTimeout(t, time.Hour), t, server, stream)
	expect(t, timeout > 59*time.Minute && timeout <= time.Hour, true)
	expect(t, sentTimeout(t.Context(), t, server, stream), 0)
}

func TestEntryIsRepeatedWithoutItsTimeoutIfItsCallReachesAnOldNode(t *testing.T) {
	server := &scriptedServer{}
	server.announcesTimeouts.Store(true)
	stream := server.stream(t)
	ctx := contextWithTimeout(t, time.Hour)
	expect(t, sentTimeout(ctx, t, server, stream) > 0, true)

	server.announcesTimeouts.Store(false)
	for range callEntriesMax {
		sentTimeout(ctx, t, server, stream)
	}
	expect(t, server.sharedCalls.Load(), 2)
	expect(t, sentTimeout(ctx, t, server, stream), 0)
}

func TestEntryHasNoTimeoutBeforeTheResponseHeaders(t *testing.T) {
	// This server sends its headers with the first result.
	server := &scriptedServer{}
	_, e := submitAppendWith(contextWithTimeout(t, time.Hour), t, server.stream(t).route.client, "a", 1)
	<-e.done
	expect(t, server.timeoutsMs, []uint32{0})
}

func TestRemainingTimeIsRoundedUpAndLimited(t *testing.T) {
	now := time.Now()
	for remaining, want := range map[time.Duration]uint32{1: 1, time.Second: 1000, math.MaxInt64: math.MaxUint32} {
		expect(t, (&entry{deadline: now.Add(remaining)}).remainingMs(now), want)
	}
}

// A lateContext has a deadline in the past, but its timer has not fired.
type lateContext struct{ context.Context }

func (lateContext) Deadline() (time.Time, bool) { return time.Now().Add(-time.Second), true }

func TestEntryWhoseContextHasEndedIsNotSent(t *testing.T) {
	cancelled, cancel := context.WithCancel(t.Context())
	cancel()
	for code, ctx := range map[Code]context.Context{ErrAborted: cancelled, ErrTimeout: lateContext{t.Context()}} {
		server := &scriptedServer{}
		client, release := heldClient(t, server)
		_, ended := submitAppendWith(ctx, t, client, "a", 1)
		_, other := submitAppend(t, client, "b", 1)
		close(release)
		<-ended.done
		<-other.done
		expect(t, ended.failure.Code, code)
		expect(t, ended.failure.NoEffect, true)
		expect(t, len(server.requests), 1)
	}
}

func overloadRefusal(retryAfterMs uint32) error {
	detail := &millracepb.ErrorDetail{
		Code: string(errRateLimited), NoEffect: true, Retryable: true, RetryAfterMs: retryAfterMs,
	}
	result, _ := status.New(codes.ResourceExhausted, "overloaded").WithDetails(detail)
	return result.Err()
}

func TestRefusedAppendWaitsForItsDeadlineAndHasNoEffect(t *testing.T) {
	server := &scriptedServer{script: []error{overloadRefusal(60_000)}}
	_, err := server.stream(t).Append(contextWithTimeout(t, time.Second), Record{})
	for _, target := range []error{context.DeadlineExceeded, errRateLimited, ErrNoEffect} {
		expect(t, errors.Is(err, target), true)
	}
	expect(t, len(server.requests), 1)
}

func TestRefusedAppendIsRepeatedWithItsBatchNumberAndLessTime(t *testing.T) {
	server := &scriptedServer{script: []error{overloadRefusal(50)}}
	server.announcesTimeouts.Store(true)
	sentTimeout(contextWithTimeout(t, time.Hour), t, server, server.stream(t))
	expect(t, server.requests[1].Writer.String(), server.requests[0].Writer.String())
	expect(t, server.timeoutsMs[1] <= server.timeoutsMs[0]-50, true)
}
