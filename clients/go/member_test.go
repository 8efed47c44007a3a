package millrace

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"reflect"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"millrace.example/clients/go/millracepb"
)

var (
	epoch      = time.Unix(1_000_000, 0)
	errHandler = errors.New("scripted failure")
)

func joined(concurrency int) *member {
	m := newMember(concurrency)
	m.startSession("first", 101)
	return m
}

func reconnect(m *member, id string) {
	m.endSession()
	m.startSession(id, m.session.serverID+1)
}

// span returns an event with the cursor STREAM:END.
func span(streamID, start, end uint64) Event {
	cursor := fmt.Appendf(nil, "%d:%d", streamID, end)
	sent := delivery{cursor: cursor, end: end, weight: end - start, reportAfter: 100}
	event := Event{StreamID: streamID, delivery: sent}
	for seqNum := start; seqNum < end; seqNum++ {
		event.Records = append(event.Records, Record{SeqNum: seqNum})
	}
	return event
}

func deliver(m *member, events ...Event) {
	for _, event := range events {
		m.receive(event, epoch)
	}
}

func take(m *member) Event {
	event, _ := m.next()
	return event
}

// commit returns the cursors of a successful commit. Those of failures start with "!".
func commit(m *member) string {
	var cursors []string
	for _, batch := range m.startCommit() {
		request := m.commitRequest(batch, epoch)
		for _, cursor := range request.Cursors {
			cursors = append(cursors, string(cursor))
		}
		for _, failure := range request.Failures {
			cursors = append(cursors, "!"+string(failure.Cursor))
		}
		m.outcomes.forget(batch)
	}
	return strings.Join(cursors, " ")
}

func expect[T any](t *testing.T, got, want T) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestFailureHasABoundedDelayAndReason(t *testing.T) {
	failureOf := func(cause error) *millracepb.EventFailure {
		m := joined(1)
		deliver(m, span(1, 0, 1))
		m.fail(take(m), cause)
		return m.commitRequest(m.startCommit()[0], epoch).Failures[0]
	}
	expect(t, failureOf(errHandler).DelayMs, nil)
	expect(t, failureOf(&RetryLater{Err: errHandler}).Reason, "scripted failure")
	expect(t, *failureOf(&RetryLater{Delay: -time.Second}).DelayMs, 0)
	expect(t, *failureOf(fmt.Errorf("wrapped: %w", &RetryLater{Delay: 48 * time.Hour})).DelayMs, 3_600_000)
	reason := failureOf(errors.New("\xff" + strings.Repeat("é", 1000))).Reason
	expect(t, utf8.ValidString(reason) && len(reason) <= reasonBytesMax, true)
}

// The model server restarts a stream at its position after a failure, and all streams after a reconnection.
func TestRandomHistoriesSkipNoRecordAndLeakNothing(t *testing.T) {
	const streamsCount = 8
	for seed := range uint64(200) {
		random := rand.New(rand.NewPCG(seed, 0))
		m := joined(3)
		var position, sent, handled [streamsCount]uint64
		var weight uint64
		var running []*job
		endJob := func(index int, err error) {
			ended := running[index]
			running = append(running[:index], running[index+1:]...)
			if id, event := ended.event.StreamID, ended.event.delivery; event.end-event.weight > handled[id] {
				t.Fatalf("seed %d: the handler has skipped a record", seed)
			} else if err == nil {
				handled[id] = max(handled[id], event.end)
			}
			m.endJob(ended, err)
		}
		for range 500 {
			switch id := random.Uint64N(streamsCount); random.IntN(12) {
			case 0, 1, 2, 3:
				event := span(id, sent[id], sent[id]+1+random.Uint64N(3))
				event.delivery.atPosition = sent[id] == position[id]
				sent[id] = event.delivery.end
				weight += event.delivery.weight
				deliver(m, event)
			case 4, 5, 6:
				if started := m.startJob(epoch); started != nil {
					running = append(running, started)
				}
			case 7, 8, 9:
				if len(running) > 0 {
					endJob(random.IntN(len(running)), []error{nil, nil, errHandler}[random.IntN(3)])
				}
			case 10:
				for cursor := range strings.FieldsSeq(commit(m)) {
					var end uint64
					fmt.Sscanf(strings.TrimPrefix(cursor, "!"), "%d:%d", &id, &end)
					if cursor[0] == '!' {
						sent[id] = position[id]
					} else if position[id] = max(position[id], end); end > handled[id] {
						t.Fatalf("seed %d: %s was committed, but not handled", seed, cursor)
					}
					sent[id] = max(sent[id], position[id])
				}
			case 11:
				if id == 0 {
					reconnect(m, "first")
					sent = position
					weight = 0
				}
			}
		}
		for len(running) > 0 || m.canStart() {
			if len(running) == 0 {
				running = append(running, m.startJob(epoch))
			}
			endJob(0, nil)
		}
		expect(t, []uint64{m.session.finished, m.queuedWeight, uint64(m.queuedBytes)}, []uint64{weight, 0, 0})
		for _, stream := range m.streams {
			expect(t, stream.chain.firstFailed != 0, true)
		}
	}
}
