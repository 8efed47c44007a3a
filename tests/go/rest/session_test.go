// Tests pipelined append sessions, and read sessions that end at the tail or follow it.

package rest

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/s2-streamstore/s2-sdk-go/s2"
)

func submit(t *testing.T, ctx context.Context, session *s2.AppendSession, input *s2.AppendInput) *s2.Ticket {
	t.Helper()
	return must(session.Submit(ctx, input))(t)
}

func ackOf(t *testing.T, ctx context.Context, ticket *s2.Ticket) *s2.AppendAck {
	t.Helper()
	return must(ticket.Ack(ctx))(t)
}

// readSession reads the first count records with a read session.
func readSession(t *testing.T, ctx context.Context, stream *s2.StreamClient, count uint64) []s2.SequencedRecord {
	t.Helper()
	session := must(stream.ReadSession(ctx, &s2.ReadOptions{Start: s2.ReadFromSeqNum(0), Count: &count}))(t)
	defer session.Close()
	var records []s2.SequencedRecord
	for session.Next() {
		records = append(records, session.Record())
	}
	expectOK(t, session.Err())
	return records
}

func TestAPipelinedSessionAcksInOrder(t *testing.T) {
	ctx := start(t)
	stream := newStream(t, ctx)
	session := must(stream.AppendSession(ctx, nil))(t)
	var tickets []*s2.Ticket
	for i := range uint64(500) {
		// Each condition holds only if the batches arrive in order.
		input := &s2.AppendInput{Records: batch(fmt.Sprint(i), "").Records, MatchSeqNum: new(uint64(2 * i))}
		tickets = append(tickets, submit(t, ctx, session, input))
	}
	for i, ticket := range tickets {
		ack := ackOf(t, ctx, ticket)
		equal(t, [2]uint64{ack.Start.SeqNum, ack.End.SeqNum}, [2]uint64{2 * uint64(i), 2*uint64(i) + 2})
	}
	expectOK(t, session.Close())
	equal(t, session.State().LastAck.End.SeqNum, 1000)
	for i, record := range readSession(t, ctx, stream, 1000) {
		equal(t, record.SeqNum, uint64(i))
		if i%2 == 0 {
			equal(t, string(record.Body), fmt.Sprint(i/2))
		}
	}
}

func TestFailedConditionEndsTheSessionAfterEarlierAcks(t *testing.T) {
	ctx := start(t)
	stream := newStream(t, ctx)
	session := must(stream.AppendSession(ctx, nil))(t)
	equal(t, ackOf(t, ctx, submit(t, ctx, session, batch("a"))).End.SeqNum, 1)
	bad := submit(t, ctx, session, &s2.AppendInput{Records: batch("b").Records, MatchSeqNum: new(uint64(7))})
	_, err := bad.Ack(ctx)
	var mismatch *s2.SeqNumMismatchError
	if !errors.As(err, &mismatch) {
		t.Fatalf("got %v", err)
	}
	equal(t, mismatch.AssignableSeqNum, 1)
	equal(t, errors.As(session.Close(), &mismatch), true)
	equal(t, must(stream.CheckTail(ctx))(t).SeqNum, 1)
}

func TestSessionOnAMissingStreamIsRejected(t *testing.T) {
	ctx := start(t)
	missing := newBasin(t, ctx, client(), nil).Stream("missing")
	session := must(missing.AppendSession(ctx, nil))(t)
	_, err := submit(t, ctx, session, batch("a")).Ack(ctx)
	expectError(t, err, 404, "stream_not_found")
	expectError(t, session.Close(), 404, "stream_not_found")
	reader := must(missing.ReadSession(ctx, from(0)))(t)
	equal(t, reader.Next(), false)
	expectError(t, reader.Err(), 404, "stream_not_found")
}

func TestReadSessionBeyondTheTailIsRejected(t *testing.T) {
	ctx := start(t)
	stream := newStream(t, ctx)
	must(stream.Append(ctx, batch("a")))(t)
	reader := must(stream.ReadSession(ctx, from(9)))(t)
	equal(t, reader.Next(), false)
	var beyond *s2.ReadUnwrittenError
	if !errors.As(reader.Err(), &beyond) {
		t.Fatalf("got %v", reader.Err())
	}
	equal(t, beyond.Tail.SeqNum, 1)
}

func TestProducerBatchesAutomatically(t *testing.T) {
	ctx := start(t)
	stream := newStream(t, ctx)
	producer := must(stream.Producer(ctx, &s2.ProducerOptions{MatchSeqNum: new(uint64(0))}))(t)
	var tickets []*s2.RecordTicket
	for i := range 2500 {
		record := s2.AppendRecord{Body: []byte(fmt.Sprint(i))}
		tickets = append(tickets, must(producer.Submit(ctx, record))(t))
	}
	for i, ticket := range tickets {
		equal(t, must(ticket.Ack(ctx))(t).SeqNum, uint64(i))
	}
	expectOK(t, producer.Close())
}

func TestTailingReaderCatchesUpAndReceivesNewRecords(t *testing.T) {
	ctx := start(t)
	stream := newStream(t, ctx)
	must(stream.Append(ctx, batch("0", "1", "2")))(t)
	tailingReader := must(stream.ReadSession(ctx, from(0)))(t)
	defer tailingReader.Close()
	for i := range uint64(103) {
		if i >= 3 {
			must(stream.Append(ctx, batch(fmt.Sprint(i))))(t)
		}
		if !tailingReader.Next() {
			t.Fatalf("the read session ended: %v", tailingReader.Err())
		}
		equal(t, tailingReader.Record().SeqNum, i)
		equal(t, string(tailingReader.Record().Body), fmt.Sprint(i))
	}
	next, _ := tailingReader.NextSeqNum()
	equal(t, next, 103)
}

// The SDK abandons a session that is silent for 20 s, and retries are disabled here.
func TestHeartbeatsKeepAnIdleReadSessionOpen(t *testing.T) {
	ctx := start(t)
	s := clientWith("ignored", s2.ClientOptions{RetryConfig: &s2.RetryConfig{MaxAttempts: new(1)}})
	stream := newStreamWithConfig(t, ctx, s, nil)
	must(stream.Append(ctx, batch("a")))(t)
	tailingReader := must(stream.ReadSession(ctx, from(1)))(t)
	defer tailingReader.Close()
	ended := make(chan string, 1)
	go func() {
		if tailingReader.Next() {
			ended <- string(tailingReader.Record().Body)
		} else {
			ended <- fmt.Sprintf("the read session ended: %v", tailingReader.Err())
		}
	}()
	select {
	case text := <-ended:
		t.Fatal(text)
	case <-time.After(24 * time.Second):
	}
	equal(t, tailingReader.LastObservedTail().SeqNum, 1)
	must(stream.Append(ctx, batch("b")))(t)
	equal(t, <-ended, "b")
}

func TestConcurrentSessionsAreIsolated(t *testing.T) {
	ctx := start(t)
	basin := newBasin(t, ctx, client(), &s2.BasinConfig{CreateStreamOnAppend: new(true)})
	for i := range 20 {
		name := fmt.Sprint(i)
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			ctx, cancel := context.WithTimeout(context.Background(), testSecondsMax*time.Second)
			defer cancel()
			stream := basin.Stream(s2.StreamName(name))
			session := must(stream.AppendSession(ctx, nil))(t)
			var last *s2.Ticket
			for range 50 {
				last = submit(t, ctx, session, batch(name))
			}
			equal(t, ackOf(t, ctx, last).End.SeqNum, 50)
			expectOK(t, session.Close())
			for _, record := range readSession(t, ctx, stream, 50) {
				equal(t, string(record.Body), name)
			}
		})
	}
}
