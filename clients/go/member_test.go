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

func atPosition(event Event) Event {
	event.delivery.atPosition = true
	return event
}

func afterSeek(event Event) Event {
	event.delivery.generation = 1
	return atPosition(event)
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

// takeAll returns the cursors of the queued events.
func takeAll(m *member) string {
	var cursors []string
	for event, ok := m.next(); ok; event, ok = m.next() {
		cursors = append(cursors, string(event.delivery.cursor))
	}
	return strings.Join(cursors, " ")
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

func longJobsAfter(m *member, elapsed time.Duration) string {
	var listed []string
	for _, each := range m.reportRequest(epoch.Add(elapsed)).Report.LongJobs {
		listed = append(listed, fmt.Sprintf("%s weighs %d", each.Cursor, each.Weight))
	}
	return strings.Join(listed, ", ")
}

func expect[T any](t *testing.T, got, want T) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestEventIsFinishedOnceByAnAckAFailureOrTheNextCall(t *testing.T) {
	m := joined(1)
	deliver(m, span(1, 0, 1), span(2, 0, 10), span(3, 0, 100))
	first := take(m)
	expect(t, m.session.finished, 0)
	second := take(m)
	m.ack(first)
	expect(t, m.session.finished, 1)
	m.fail(second, nil)
	expect(t, m.session.finished, 11)
	m.ack(take(m))
	expect(t, m.session.finished, 111)
	take(m)
	expect(t, m.session.finished, 111)
}

func TestReportIsDueAfterTheLatestThreshold(t *testing.T) {
	m := joined(1)
	last := span(1, 2, 3)
	last.delivery.reportAfter = 2
	deliver(m, span(1, 0, 1), span(1, 1, 2), last, Event{StreamID: 2, Err: errHandler})
	m.ack(take(m))
	expect(t, m.isReportDue(), false)
	m.ack(take(m))
	expect(t, m.isReportDue(), true)
	request := m.reportRequest(epoch)
	expect(t, []uint64{request.Report.SessionId, request.Report.Finished}, []uint64{101, 2})
	expect(t, len(request.Cursors), 0)
	expect(t, m.isReportDue(), false)
}

func TestNewSessionDropsTheQueueAndCountsOnlyItsOwnEvents(t *testing.T) {
	m := joined(1)
	deliver(m, span(1, 0, 5), span(2, 0, 5))
	old := take(m)
	m.endSession()
	deliver(m, span(3, 0, 5))
	m.startSession("first", 102)
	m.ack(old)
	expect(t, m.session.finished, 0)
	expect(t, takeAll(m), "")
	expect(t, commit(m), "1:5")
}

func TestCommitIsDueAfterAFailureOrWhenTheServerWaits(t *testing.T) {
	m := joined(1)
	suspect := span(2, 0, 1)
	suspect.delivery.commitNow = true
	deliver(m, span(1, 0, 1), suspect, span(3, 0, 1))
	m.ack(take(m))
	expect(t, m.isCommitDue, false)
	m.ack(take(m))
	expect(t, m.isCommitDue, true)
	commit(m)
	expect(t, m.isCommitDue, false)
	m.fail(take(m), errHandler)
	expect(t, m.isCommitDue, true)
}

func TestFailureDropsItsStreamUntilThatRestarts(t *testing.T) {
	m := joined(1)
	deliver(m, span(1, 0, 1), span(1, 1, 2), span(1, 2, 3), span(2, 0, 1))
	m.ack(take(m))
	m.fail(take(m), errHandler)
	deliver(m, span(1, 3, 4))
	expect(t, takeAll(m), "2:1")
	expect(t, m.session.finished, 5)
	expect(t, commit(m), "1:1 !1:2")
	deliver(m, span(1, 4, 5))
	expect(t, takeAll(m), "")
	deliver(m, atPosition(span(1, 1, 2)), span(1, 2, 3))
	expect(t, takeAll(m), "1:2 1:3")
}

func TestNothingIsCommittedPastAFailure(t *testing.T) {
	m := joined(1)
	deliver(m, span(1, 0, 1), span(1, 1, 2), span(1, 2, 3))
	before, failed, after := take(m), take(m), take(m)
	m.fail(after, errHandler)
	m.fail(failed, errHandler)
	m.fail(after, errHandler)
	m.ack(failed)
	m.ack(after)
	m.ack(before)
	expect(t, commit(m), "1:1 !1:2")
	deliver(m, atPosition(span(1, 1, 2)))
	m.ack(take(m))
	m.ack(after)
	expect(t, commit(m), "1:2")
}

func TestAcknowledgedEventCannotFail(t *testing.T) {
	m := joined(1)
	deliver(m, span(1, 0, 1), span(1, 1, 2), span(1, 2, 3))
	first := take(m)
	m.ack(take(m))
	m.fail(first, errHandler)
	expect(t, commit(m), "1:2")
	expect(t, takeAll(m), "1:3")
}

func TestEventAtThePositionReplacesTheQueueAndThePendingFailure(t *testing.T) {
	m := joined(1)
	deliver(m, span(1, 0, 1), span(2, 0, 10), span(3, 0, 1))
	m.fail(take(m), errHandler)
	deliver(m, atPosition(span(1, 0, 1)), afterSeek(span(2, 50, 51)))
	expect(t, m.session.finished, 11)
	expect(t, commit(m), "")
	expect(t, takeAll(m), "3:1 1:1 2:51")
}

func TestFailureOfASkippedEventDoesNotBlockItsStream(t *testing.T) {
	m := joined(1)
	deliver(m, span(1, 0, 1))
	skipped := m.startJob(epoch)
	deliver(m, afterSeek(span(1, 1, 2)))
	m.endJob(skipped, errHandler)
	expect(t, commit(m), "")
	expect(t, takeAll(m), "1:2")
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

func TestAcknowledgementAfterASeekIsKeptBesideTheFurthestOne(t *testing.T) {
	m := joined(1)
	for _, event := range []Event{span(1, 0, 99), afterSeek(span(1, 0, 9)), span(1, 9, 19)} {
		deliver(m, event)
		m.ack(take(m))
	}
	expect(t, commit(m), "1:99 1:19")
}

func TestOutcomeThatArrivesDuringACommitStaysPending(t *testing.T) {
	m := joined(1)
	deliver(m, span(1, 0, 1), span(1, 1, 2))
	m.ack(take(m))
	inFlight := m.startCommit()[0]
	m.ack(take(m))
	m.outcomes.forget(inFlight)
	expect(t, commit(m), "1:2")
}

func TestJobsStartInOrderOfArrivalWithOneForEachStream(t *testing.T) {
	m := joined(2)
	deliver(m, span(1, 0, 1), span(1, 1, 2), span(2, 0, 1), span(3, 0, 1))
	first, second := m.startJob(epoch), m.startJob(epoch)
	expect(t, second.event.StreamID, 2)
	expect(t, m.startJob(epoch), nil)
	m.endJob(first, nil)
	expect(t, string(m.startJob(epoch).event.delivery.cursor), "1:2")
}

func TestLongJobWeighsTheUnfinishedEventsOfItsStreamInThisSession(t *testing.T) {
	m := joined(1)
	deliver(m, span(1, 0, 2), span(1, 2, 5), span(2, 0, 10))
	m.startJob(epoch)
	expect(t, longJobsAfter(m, longJobTime-1), "")
	expect(t, longJobsAfter(m, longJobTime), "1:2 weighs 5")
	reconnect(m, "first")
	expect(t, m.isReportDue(), true)
	expect(t, longJobsAfter(m, longJobTime), "1:2 weighs 0")
	expect(t, m.isReportDue(), false)
}

func TestRepeatsOfAHandledEventAreCommittedWithoutTheHandler(t *testing.T) {
	m := joined(1)
	deliver(m, span(1, 0, 4))
	running := m.startJob(epoch)
	reconnect(m, "first")
	deliver(m, atPosition(span(1, 0, 2)), span(1, 2, 3), span(1, 3, 5))
	m.endJob(running, nil)
	expect(t, m.session.finished, 3)
	expect(t, commit(m), "1:3 1:4")
	expect(t, takeAll(m), "1:5")
}

func TestEventAfterASeekIsNoRepeat(t *testing.T) {
	m := joined(1)
	deliver(m, span(1, 0, 4))
	running := m.startJob(epoch)
	deliver(m, afterSeek(span(1, 0, 2)))
	m.endJob(running, nil)
	expect(t, takeAll(m), "1:2")
}

func TestNewerRecordWithTheSameNumberAfterARestoreIsNoRepeat(t *testing.T) {
	m := joined(1)
	lost, newer := span(1, 0, 1), atPosition(span(1, 0, 1))
	lost.Records = []Record{{Timestamp: 1}}
	newer.Records = []Record{{Timestamp: 2}}
	deliver(m, lost)
	running := m.startJob(epoch)
	reconnect(m, "first")
	deliver(m, newer)
	m.endJob(running, nil)
	expect(t, takeAll(m), "1:1")
}

func TestNewMemberKeepsOnlyTheAcknowledgementsOfTheOldOne(t *testing.T) {
	m := joined(2)
	deliver(m, span(1, 0, 4), span(2, 0, 1))
	running, failing := m.startJob(epoch), m.startJob(epoch)
	reconnect(m, "second")
	expect(t, longJobsAfter(m, longJobTime), "")
	deliver(m, atPosition(span(1, 0, 2)))
	m.endJob(running, nil)
	m.endJob(failing, errHandler)
	expect(t, commit(m), "1:4")
	expect(t, takeAll(m), "1:2")
}

func TestAbandonedJobFailsItsStreamUntilItEnds(t *testing.T) {
	m := joined(2)
	deliver(m, span(1, 0, 1), span(1, 1, 2))
	stuck := m.startJob(epoch)
	limit := epoch.Add(time.Hour)
	expect(t, m.abandonJobs(limit.Add(-1), time.Hour), nil)
	expect(t, m.abandonJobs(limit, time.Hour), []*job{stuck})
	expect(t, m.abandonJobs(limit, time.Hour), nil)
	expect(t, commit(m), "!1:1")
	expect(t, longJobsAfter(m, time.Hour), "")
	expect(t, []int{m.stuckJobsCount(limit), m.stuckJobsCount(limit.Add(cancellationTime))}, []int{0, 1})
	deliver(m, atPosition(span(1, 0, 1)))
	m.endJob(stuck, nil)
	expect(t, commit(m), "!1:1")
	expect(t, m.session.finished, 3)
	deliver(m, atPosition(span(1, 0, 1)))
	expect(t, takeAll(m), "1:1")
}

func TestAbandonedJobAlsoFailsItsQueuedRepeat(t *testing.T) {
	m := joined(1)
	deliver(m, span(1, 0, 2))
	m.startJob(epoch)
	reconnect(m, "first")
	deliver(m, atPosition(span(1, 0, 1)), span(1, 1, 2))
	m.abandonJobs(epoch, 0)
	expect(t, commit(m), "!1:1")
	expect(t, m.session.finished, 2)
}

func TestMemberIsOverloadedOnlyIfMuchWorkHasWaitedLong(t *testing.T) {
	m := joined(1)
	late := epoch.Add(queueWaitMax + 1)
	deliver(m, span(1, 0, 1), span(1, 1, 6))
	expect(t, m.isOverloaded(epoch.Add(queueWaitMax)), false)
	expect(t, m.isOverloaded(late), true)
	m.startJob(epoch)
	expect(t, m.isOverloaded(late), false)
	m = joined(1)
	deliver(m, span(1, 0, 5))
	expect(t, m.isOverloaded(late), false)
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
