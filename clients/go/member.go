package millrace

import (
	"errors"
	"slices"
	"time"

	"millrace.example/clients/go/millracepb"
)

const (
	// A handler is reported as a long job once it has run for this time.
	longJobTime = time.Second
	// The window is about two seconds of work, so this wait means that the handler has become much slower.
	queueWaitMax = 10 * time.Second
	// The size of a new session's window, in records.
	initialWindow = 4
	// A cancelled handler that does not return within this time is stuck.
	cancellationTime = 500 * time.Millisecond
	// A busy member returns a stream whose first event has waited for this time.
	returnWait = 2 * time.Second
	// A failed or returned stream may never come back. Beyond this number, Run restarts its session.
	failedStreamsMax = 10_000
)

var (
	errJobTimeMax  = errors.New("the handler did not finish within its time limit")
	errStreamStuck = errors.New("an earlier handler of this stream is still running, although it was cancelled")
)

// A member is the bookkeeping of a subscription: the queued events, the running handlers, the progress for the server's
// window, and the outcomes that are not committed yet. It is a state machine without I/O, locks or a clock.
// docs/contributors/client-rules.md lists its rules. An unnamed subscription uses only its queue.
type member struct {
	// True once no further job starts. The reports then give up all streams but those of the running jobs.
	isStopping bool
	// The number of jobs that may run at the same time.
	concurrency int
	// The ID from the first heartbeat of the latest session. It is empty once the server has refused it.
	id string
	// The first session with that ID. The failures and long jobs of earlier ones are those of another member.
	firstSession uint64
	// True while the member must not open a session.
	hasLeft bool
	session memberSession

	eventsCount uint64
	// The streams that have events which are queued, unacknowledged or failed.
	streams      map[uint64]*memberStream
	ready        readyStreams
	queuedWeight uint64
	queuedBytes  int
	// The last event that next has returned, until it is finished.
	returned delivery
	jobs     map[*job]struct{}
	handled  *handledSpans

	outcomes    outcomes
	isCommitDue bool
}

// A memberSession is the progress of the latest session. Its amounts are sums of weights.
type memberSession struct {
	number, serverID                uint64
	isOpen                          bool
	finished, reported, reportAfter uint64
	// The flag of the latest event. Without it, the server does not support busy members.
	mayReturn bool
	// True while long jobs occupy all slots, and the member returns its other streams.
	isBusy bool
	// True if the server does not know of a running job yet, or of a change of isBusy.
	hasUnreportedChange bool
}

type memberStream struct {
	id    uint64
	queue []Event
	// The chain of the latest event.
	chain     *chain
	job       *job
	heapIndex int
}

// A chain is a sequence of events of one stream in which each continues the previous one. An event at the committed
// position starts a new chain. The fields are the orders of events, or 0.
type chain struct {
	lastStarted, lastAcked, firstFailed uint64
}

// A job is one call of a handler.
type job struct {
	event     Event
	startedAt time.Time
	// The time at which the job exceeded its limit and its event failed, or zero.
	abandonedAt time.Time
	// True once tick has found that it is a long job, or the member is stopping.
	isLong bool
	// True if other streams were returned while it ran. Its stream must then not go ahead of them.
	mustYield bool
	// The state machine does not use it.
	cancel func(cause error)
}

func newMember(concurrency int) *member {
	return &member{
		concurrency: concurrency, streams: map[uint64]*memberStream{}, jobs: map[*job]struct{}{}, outcomes: outcomes{},
		handled: newHandledSpans(),
	}
}

// startSession applies the first heartbeat of a session.
func (m *member) startSession(memberID string, serverID uint64) {
	number := m.session.number + 1
	m.session = memberSession{number: number, serverID: serverID, isOpen: true, hasUnreportedChange: len(m.jobs) > 0}
	if memberID != m.id {
		m.id = memberID
		m.firstSession = number
		m.handled = newHandledSpans()
	}
}

// endSession drops the queued events, and those that still arrive. They do not count as finished, because the server
// would only send more.
func (m *member) endSession() {
	m.session.isOpen = false
	m.session.setBusy(false)
	m.ready = nil
	m.queuedWeight = 0
	m.queuedBytes = 0
	for _, stream := range m.streams {
		stream.queue = nil
		m.refresh(stream)
		// A failed stream needs no state any more, because the next session starts each stream at its position.
		if stream.isOnlyFailed() {
			delete(m.streams, stream.id)
		}
	}
}

// stop starts no further job. The reports then give up all streams but those of the running jobs.
func (m *member) stop() {
	m.isStopping = true
	m.session.setBusy(false)
	for running := range m.jobs {
		running.isLong = true
	}
}

// receive queues an event of the current session, unless it follows a failed one or repeats a successful one.
func (m *member) receive(event Event, now time.Time) {
	if !m.session.isOpen {
		return
	}
	stream := m.streams[event.StreamID]
	if stream == nil {
		stream = &memberStream{id: event.StreamID, chain: &chain{}}
		m.streams[stream.id] = stream
	} else if event.delivery.atPosition {
		m.dropQueue(stream)
		stream.chain = &chain{}
	}
	if event.delivery.atPosition {
		m.outcomes.removeFailure(stream.id)
	}
	m.eventsCount++
	event.delivery.session = m.session.number
	event.delivery.order = m.eventsCount
	event.delivery.chain = stream.chain
	event.delivery.arrivedAt = now
	event.delivery.bytes = event.memoryBytes()
	event.delivery.span = spanOf(event)
	if event.hasCursor() {
		m.session.reportAfter = event.delivery.reportAfter
		m.session.mayReturn = event.delivery.mayReturn
		m.session.setBusy(m.session.isBusy && m.session.mayReturn)
	}
	switch {
	case event.hasCursor() && stream.chain.firstFailed != 0:
		m.finish(event.delivery)
	case event.hasCursor() && stream.job != nil && stream.job.isAbandoned():
		m.finish(event.delivery)
		m.fail(event, errStreamStuck)
	default:
		stream.queue = append(stream.queue, event)
		m.queuedWeight += event.delivery.weight
		m.queuedBytes += event.delivery.bytes
		m.ackRepeats(stream)
	}
	m.refresh(stream)
}

// canStart reports whether an event and a slot are ready for next or startJob.
func (m *member) canStart() bool {
	return !m.isStopping && len(m.ready) > 0 && len(m.jobs) < m.concurrency
}

// next finishes the event that it has returned last, and returns the oldest queued one.
func (m *member) next() (Event, bool) {
	m.finishReturned(m.returned)
	if !m.canStart() {
		return Event{}, false
	}
	stream := m.ready[0]
	event := m.startFirst(stream)
	m.returned = event.delivery
	m.refresh(stream)
	return event, true
}

// ack records that an event and the earlier ones of its stream are processed, unless one of them has failed.
func (m *member) ack(event Event) {
	acked := event.delivery
	m.finishReturned(acked)
	if !event.hasCursor() || acked.chain.hasFailedBy(acked.order) {
		return
	}
	acked.chain.lastAcked = max(acked.chain.lastAcked, acked.order)
	m.outcomes.addAck(event)
	m.isCommitDue = m.isCommitDue || acked.commitNow
	if stream := m.streams[event.StreamID]; stream != nil {
		m.refresh(stream)
	}
}

// fail records that an event has failed, unless it was acknowledged, and drops the rest of its chain.
func (m *member) fail(event Event, cause error) {
	failed := event.delivery
	m.finishReturned(failed)
	if !event.hasCursor() || failed.chain.hasFailedBy(failed.order) || failed.order <= failed.chain.lastAcked {
		return
	}
	failed.chain.firstFailed = failed.order
	// If the stream has started again from its position, that is already the retry, or a seek has skipped the event.
	if stream := m.streams[event.StreamID]; stream != nil && stream.chain == failed.chain {
		m.dropQueue(stream)
		m.outcomes.addFailure(event, cause)
		m.isCommitDue = true
	}
}

// startJob returns a job for the oldest event whose stream has none, or nil.
func (m *member) startJob(now time.Time) *job {
	// Once its stream has a job, an overlong queue would no longer count, and the session would never restart.
	if !m.canStart() || m.isOverloaded(now) {
		return nil
	}
	stream := m.ready[0]
	stream.job = &job{event: m.startFirst(stream), startedAt: now}
	m.jobs[stream.job] = struct{}{}
	m.refresh(stream)
	return stream.job
}

// endJob applies the result of a handler. That of an abandoned job is ignored.
func (m *member) endJob(ended *job, err error) {
	stream := m.streams[ended.event.StreamID]
	switch {
	case ended.isAbandoned():
	case err != nil:
		m.finish(ended.event.delivery)
		m.fail(ended.event, err)
	default:
		m.finish(ended.event.delivery)
		m.ack(ended.event)
		if handled := ended.event.delivery; !handled.span.isEmpty() && m.owns(handled.session) {
			m.handled.add(handled.span)
		}
	}
	delete(m.jobs, ended)
	m.session.setBusy(false)
	stream.job = nil
	m.ackRepeats(stream)
	if ended.mustYield && len(stream.queue) > 0 && stream.queue[0].delivery.mayReturn {
		m.fail(stream.queue[0], errUnstarted)
	}
	m.refresh(stream)
}

// tick finds new long jobs. If long jobs occupy all slots, it returns the streams that have waited.
func (m *member) tick(now time.Time) {
	longCount := 0
	for running := range m.jobs {
		if !running.isLong && now.Sub(running.startedAt) >= longJobTime {
			running.isLong = true
			m.session.hasUnreportedChange = true
		}
		if running.isLong || running.isAbandoned() {
			longCount++
		}
	}
	m.session.setBusy(m.session.isOpen && m.session.mayReturn && !m.isStopping && longCount >= m.concurrency)
	if !m.session.isBusy {
		return
	}
	readyCount := len(m.ready)
	for _, stream := range slices.Clone(m.ready) {
		if first := stream.queue[0]; first.delivery.mayReturn && now.Sub(first.delivery.arrivedAt) >= returnWait {
			// This drops the whole queue, including the first event.
			m.fail(first, errUnstarted)
		}
	}
	for running := range m.jobs {
		running.mustYield = running.mustYield || len(m.ready) < readyCount
	}
}

// abandonJobs fails the events of the jobs that have run for timeMax, and returns those jobs. They keep their slots and
// their streams until they end.
func (m *member) abandonJobs(now time.Time, timeMax time.Duration) []*job {
	var abandoned []*job
	for running := range m.jobs {
		if running.isAbandoned() || now.Sub(running.startedAt) < timeMax {
			continue
		}
		running.abandonedAt = now
		abandoned = append(abandoned, running)
		m.finish(running.event.delivery)
		m.fail(running.event, errJobTimeMax)
		// Events are left if the stream has started again meanwhile.
		for stream := m.streams[running.event.StreamID]; len(stream.queue) > 0; {
			repeat := m.startFirst(stream)
			m.finish(repeat.delivery)
			m.fail(repeat, errJobTimeMax)
		}
	}
	return abandoned
}

// stuckJobsCount returns the number of handlers that ignore their cancellation.
func (m *member) stuckJobsCount(now time.Time) int {
	count := 0
	for running := range m.jobs {
		if running.isAbandoned() && now.Sub(running.abandonedAt) >= cancellationTime {
			count++
		}
	}
	return count
}

// isOverloaded reports whether the member holds much more work than a new session would send.
func (m *member) isOverloaded(now time.Time) bool {
	return len(m.ready) > 0 && m.queuedWeight > uint64(m.concurrency+initialWindow) &&
		now.Sub(m.ready[0].queue[0].delivery.arrivedAt) > queueWaitMax
}

func (m *member) hasTooManyFailedStreams() bool {
	if len(m.streams) <= failedStreamsMax {
		return false
	}
	count := 0
	for _, stream := range m.streams {
		if stream.isOnlyFailed() {
			count++
		}
	}
	return count > failedStreamsMax
}

// isReportDue reports whether the server needs a report before the next periodic one.
func (m *member) isReportDue() bool {
	session := &m.session
	hasProgress := session.finished-session.reported >= max(session.reportAfter, 1)
	return session.isOpen && (hasProgress || session.hasUnreportedChange)
}

// reportRequest returns a commit with only a report, and notes that it is sent.
func (m *member) reportRequest(now time.Time) *millracepb.CommitRequest {
	m.session.reported = m.session.finished
	m.session.hasUnreportedChange = false
	return m.commitRequest(commitBatch{}, now)
}

// startCommit returns the pending outcomes. They stay pending until they are forgotten.
func (m *member) startCommit() []commitBatch {
	m.isCommitDue = false
	return m.outcomes.batches()
}

// commitRequest returns a commit without the names of the basin and the consumer. It has a report whenever it has the
// member's ID, because the server would otherwise infer the progress from the cursors.
func (m *member) commitRequest(batch commitBatch, now time.Time) *millracepb.CommitRequest {
	request := &millracepb.CommitRequest{MemberId: m.id}
	for _, pending := range batch.outcomes {
		if pending.failure == nil {
			request.Cursors = append(request.Cursors, pending.cursor)
		} else if m.owns(batch.session) {
			request.Failures = append(request.Failures, pending.failure)
		}
	}
	if m.id != "" {
		request.Report = &millracepb.MemberReport{
			SessionId: m.session.serverID, Finished: m.session.finished, LongJobs: m.longJobs(now),
			Stopping: m.isStopping, Busy: m.session.isBusy,
		}
	}
	return request
}

func (m *member) longJobs(now time.Time) []*millracepb.LongJob {
	var listed []*millracepb.LongJob
	for running := range m.jobs {
		event := running.event
		isLong := (running.isLong || now.Sub(running.startedAt) >= longJobTime) && !running.isAbandoned()
		if !isLong || !event.hasCursor() || !m.owns(event.delivery.session) {
			continue
		}
		weight := m.sessionWeight(event.delivery)
		for _, queued := range m.streams[event.StreamID].queue {
			weight += queued.delivery.weight
		}
		listed = append(listed, &millracepb.LongJob{Cursor: event.delivery.cursor, Weight: weight})
	}
	return listed
}

// owns reports whether a session had the member's current ID.
func (m *member) owns(session uint64) bool { return m.id != "" && session >= m.firstSession }

// ackRepeats acknowledges the first events of a stream without a job, while a handler has had all of their records.
func (m *member) ackRepeats(stream *memberStream) {
	for stream.job == nil && len(stream.queue) > 0 && m.handled.covers(stream.queue[0].delivery.span) {
		repeat := m.startFirst(stream)
		m.finish(repeat.delivery)
		m.ack(repeat)
	}
}

// startFirst removes the first queued event of a stream. The caller must refresh the stream.
func (m *member) startFirst(stream *memberStream) Event {
	event := m.dequeue(stream)
	if event.hasCursor() {
		event.delivery.chain.lastStarted = event.delivery.order
	}
	return event
}

func (m *member) dequeue(stream *memberStream) Event {
	event := stream.queue[0]
	// The array would otherwise keep the records.
	stream.queue[0] = Event{}
	stream.queue = stream.queue[1:]
	m.queuedWeight -= event.delivery.weight
	m.queuedBytes -= event.delivery.bytes
	return event
}

func (m *member) dropQueue(stream *memberStream) {
	for len(stream.queue) > 0 {
		m.finish(m.dequeue(stream).delivery)
	}
	m.ready.update(stream)
}

// refresh must follow each change of a stream. It removes a stream about which there is nothing to remember.
func (m *member) refresh(stream *memberStream) {
	m.ready.update(stream)
	isSettled := stream.chain.firstFailed == 0 && stream.chain.lastStarted <= stream.chain.lastAcked
	if isSettled && len(stream.queue) == 0 && stream.job == nil {
		delete(m.streams, stream.id)
	}
}

// finish frees an event's room in the window. It must be called once for each event.
func (m *member) finish(event delivery) { m.session.finished += m.sessionWeight(event) }

func (m *member) finishReturned(event delivery) {
	if event.order == m.returned.order {
		m.finish(m.returned)
		m.returned = delivery{}
	}
}

// sessionWeight returns the room that an event takes in the window of the current session.
func (m *member) sessionWeight(event delivery) uint64 {
	if event.session != m.session.number {
		return 0
	}
	return event.weight
}

func (s *memberSession) setBusy(isBusy bool) {
	if isBusy != s.isBusy {
		s.isBusy = isBusy
		s.hasUnreportedChange = true
	}
}

// isOnlyFailed reports whether the member remembers the stream only to drop its events until one is at the position.
func (s *memberStream) isOnlyFailed() bool { return s.chain.firstFailed != 0 && s.job == nil }

func (c *chain) hasFailedBy(order uint64) bool { return c.firstFailed != 0 && c.firstFailed <= order }

func (j *job) isAbandoned() bool { return !j.abandonedAt.IsZero() }
