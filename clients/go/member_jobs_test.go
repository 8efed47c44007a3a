package millrace

import (
	"testing"
	"time"
)

// handleAll runs the queued jobs successfully, and returns their cursors.
func handleAll(m *member) []string {
	var cursors []string
	for started := m.startJob(epoch); started != nil; started = m.startJob(epoch) {
		cursors = append(cursors, string(started.event.delivery.cursor))
		m.endJob(started, nil)
	}
	return cursors
}

func returnable(event Event) Event {
	event.delivery.mayReturn = true
	return event
}

func isBusyAfter(m *member, elapsed time.Duration) bool {
	m.returnStreamsIfBusy(epoch.Add(elapsed))
	return m.reportRequest(epoch.Add(elapsed)).Report.Busy
}

func TestRepeatThatArrivesLaterIsCommittedWithoutASlot(t *testing.T) {
	m := joined(1)
	deliver(m, span(1, 0, 4))
	handleAll(m)
	commit(m)
	reconnect(m, "first")
	deliver(m, span(2, 0, 1))
	m.startJob(epoch)
	deliver(m, atPosition(span(1, 0, 2)), span(1, 2, 4))
	expect(t, commit(m), "1:4")
	expect(t, m.session.finished, 4)
	expect(t, m.streams[1], nil)
}

func TestLaterEventIsHandledUnlessItIsCoveredWholly(t *testing.T) {
	newer := span(1, 5, 6)
	newer.Records[0].Timestamp = 1
	for memberID, events := range map[string][]Event{
		"first":  {afterSeek(span(1, 5, 6)), span(1, 5, 7), span(1, 4, 6), newer, span(2, 5, 6)},
		"second": {span(1, 5, 6)},
	} {
		for _, event := range events {
			m := joined(1)
			deliver(m, span(1, 5, 6))
			handleAll(m)
			reconnect(m, memberID)
			deliver(m, atPosition(event))
			expect(t, handleAll(m), []string{string(event.delivery.cursor)})
		}
	}
}

func TestSuccessRunsAgainAfterAnEarlierEventHasRunAgain(t *testing.T) {
	m := joined(1)
	deliver(m, span(1, 1, 2))
	handleAll(m)
	deliver(m, atPosition(span(1, 0, 1)), span(1, 1, 2))
	expect(t, handleAll(m), []string{"1:1", "1:2"})
}

func TestSuccessIsRememberedAlthoughLaterEventsHaveRun(t *testing.T) {
	m := joined(1)
	for _, expected := range []int{3, 0} {
		deliver(m, atPosition(span(1, 0, 1)), span(1, 1, 2), span(1, 2, 3))
		expect(t, len(handleAll(m)), expected)
	}
}

func TestOldestOfTooManySuccessesIsForgotten(t *testing.T) {
	m := joined(1)
	for streamID := range uint64(handledStreamsMax) {
		deliver(m, span(streamID, 0, 1))
	}
	deliver(m, span(0, 1, 2), span(handledStreamsMax, 0, 1))
	handleAll(m)
	deliver(m, atPosition(span(0, 1, 2)), atPosition(span(1, 0, 1)), atPosition(span(2, 0, 1)))
	expect(t, handleAll(m), []string{"1:1"})
}

func TestBusyMemberReturnsWaitingStreamsAndTakesThemAgain(t *testing.T) {
	m := joined(1)
	deliver(m, returnable(span(1, 0, 1)), returnable(span(1, 1, 2)))
	deliver(m, returnable(span(2, 0, 1)), returnable(span(2, 1, 2)))
	running := m.startJob(epoch)
	expect(t, isBusyAfter(m, longJobTime-1), false)
	expect(t, isBusyAfter(m, longJobTime), true)
	expect(t, m.isCommitDue, false)
	expect(t, isBusyAfter(m, returnWait), true)
	expect(t, m.isCommitDue, true)
	failure := m.commitRequest(m.startCommit()[0], epoch).Failures[0]
	expect(t, failure.Unstarted && failure.Reason == "" && failure.DelayMs == nil, true)
	deliver(m, returnable(span(2, 2, 3)))
	expect(t, commit(m), "!2:1")
	expect(t, m.session.finished, 3)

	m.receive(returnable(atPosition(span(2, 0, 1))), epoch.Add(returnWait))
	expect(t, isBusyAfter(m, returnWait), true)
	expect(t, m.isReportDue(), false)
	m.endJob(running, nil)
	expect(t, m.isReportDue(), true)
	expect(t, m.reportRequest(epoch).Report.Busy, false)
	expect(t, commit(m), "1:1 !1:2")
	expect(t, handleAll(m), []string{"2:1"})
}

func TestMemberThatIsNotBusyReturnsNothing(t *testing.T) {
	for reason, change := range map[string]func(*member){
		"no permission": func(m *member) { deliver(m, span(3, 0, 1)) },
		"free slot":     func(m *member) { m.concurrency++ },
		"stopping":      (*member).stop,
		"new session":   func(m *member) { reconnect(m, "first") },
	} {
		t.Run(reason, func(t *testing.T) {
			m := joined(1)
			deliver(m, returnable(span(1, 0, 1)), returnable(span(2, 0, 1)))
			m.startJob(epoch)
			change(m)
			expect(t, isBusyAfter(m, time.Minute), false)
			expect(t, commit(m), "")
		})
	}
}

func TestAbandonedJobOccupiesItsSlot(t *testing.T) {
	m := joined(1)
	deliver(m, returnable(span(1, 0, 1)))
	m.startJob(epoch)
	m.abandonJobs(epoch, 0)
	expect(t, isBusyAfter(m, 0), true)
}

func TestFailedStreamsAreBoundedAndForgottenWithTheirSession(t *testing.T) {
	m := joined(1)
	for streamID := range uint64(failedStreamsMax + 1) {
		expect(t, m.hasTooManyFailedStreams(), false)
		deliver(m, span(streamID, 0, 1))
		m.endJob(m.startJob(epoch), errHandler)
	}
	expect(t, m.hasTooManyFailedStreams(), true)
	reconnect(m, "first")
	expect(t, len(m.streams), 0)
	deliver(m, atPosition(span(0, 0, 1)))
	expect(t, len(m.outcomes[1]), failedStreamsMax)
}
