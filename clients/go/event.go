package millrace

import (
	"fmt"
	"time"

	"millrace.example/clients/go/millracepb"
)

// An Event is the next piece of one stream in a [Subscription].
type Event struct {
	// Stream is the name of the stream.
	Stream string
	// StreamID changes if the stream is deleted and created again. Its sequence numbers then start at 0.
	StreamID uint64
	// Records are the next records, in order. An event can have none, and must still be acknowledged.
	Records []Record
	// Attempt is 1, plus the earlier deliveries of the first record, whatever has ended them. A new leader starts at 1.
	// It is 0 in an unnamed subscription.
	Attempt int
	// Failures is how often this record has failed by itself. If that is not 0, it is the only record. A [*RetryLater],
	// the failure of a larger batch and the crashes of other jobs do not count. A new leader starts at 0.
	Failures int
	// RetryCause is the reason why the previous attempt has failed, or empty.
	RetryCause RetryCause
	// OmittedCommands is the number of command records that were left out of Records.
	OmittedCommands int
	// Trimmed, if set, has the records that were trimmed or expired before they could be delivered.
	Trimmed *Range
	// Err, if set, is the reason why this stream cannot be read. The subscription continues with the other streams, and
	// a named consumer tries this one again later.
	Err error

	delivery delivery
}

// A RetryCause is the reason why the previous attempt of an event has failed. It is empty in the first attempt.
// A newer server can send other values than these constants.
type RetryCause string

const (
	// RetryReported means that the handler has failed, or has exceeded its time limit.
	RetryReported RetryCause = "reported"
	// RetryTimedOut means that the event was not committed in time.
	RetryTimedOut RetryCause = "timed_out"
	// RetryMemberLost means that a member was lost while it had this event. Another record may have caused that.
	RetryMemberLost RetryCause = "member_lost"
	// RetryCrashed means that a member was lost while this record was the only suspect.
	RetryCrashed RetryCause = "crashed"
)

// A Range is the sequence numbers from Start up to, but not including, End.
type Range struct {
	Start, End uint64
}

// A RetryLater postpones an event, and chooses the delay before its stream is delivered again. It does not raise
// [Batch.Failures]. After any other error, the delay starts at one second, and doubles with each attempt up to five
// minutes.
type RetryLater struct {
	// Delay is the time until the next attempt. A delay of more than one hour is shortened to that.
	Delay time.Duration
	// Err is the cause, which operators see.
	Err error
}

// Error returns the text of the cause.
func (e *RetryLater) Error() string {
	if e.Err == nil {
		return fmt.Sprintf("retry after %v", e.Delay)
	}
	return e.Err.Error()
}

// Unwrap returns the cause.
func (e *RetryLater) Unwrap() error { return e.Err }

// A delivery is what a member needs to know about an event. Errors, and the events of an unnamed subscription, have no
// cursor and no weight.
type delivery struct {
	cursor []byte
	// The sequence number after the event.
	end uint64
	// These are the fields of [millracepb.Delivery].
	weight, reportAfter              uint64
	generation                       uint32
	atPosition, commitNow, mayReturn bool

	// The member sets the remaining fields. It numbers both its sessions and its events from 1.
	session, order uint64
	chain          *chain
	arrivedAt      time.Time
	bytes          int
	// A handler may change the records, so the member cannot derive this from them afterwards.
	span recordSpan
}

// newEvent returns false for a response that needs no handling, such as a heartbeat.
func newEvent(response *millracepb.SubscribeResponse) (Event, bool) {
	sent := response.Delivery
	event := Event{
		Stream: response.Stream, StreamID: response.StreamId, Attempt: int(sent.GetAttempt()),
		RetryCause: RetryCause(sent.GetRetryCause()), OmittedCommands: int(response.OmittedCommands),
		Failures: int(sent.GetFailures()),
	}
	event.delivery = delivery{
		cursor: response.Cursor, end: response.EndSeqNum, generation: sent.GetGeneration(),
		weight: uint64(sent.GetWeight()), reportAfter: uint64(sent.GetReportAfter()),
		atPosition: sent.GetAtPosition(), commitNow: sent.GetCommitNow(), mayReturn: sent.GetMayReturn(),
	}
	switch kind := response.Event.(type) {
	case *millracepb.SubscribeResponse_Batch:
		event.Records = newRecords(kind.Batch.Records)
	case *millracepb.SubscribeResponse_Trimmed:
		event.Trimmed = &Range{kind.Trimmed.StartSeqNum, kind.Trimmed.EndSeqNum}
	case *millracepb.SubscribeResponse_Error:
		event.Err = localError(Code(kind.Error.Code), "%s", kind.Error.Message)
	default:
		// An unknown kind with a cursor occupies the window, so it is treated as an empty batch.
		return event, event.hasCursor()
	}
	return event, true
}

func (e Event) hasCursor() bool { return len(e.delivery.cursor) > 0 }

// memoryBytes estimates the memory that the event occupies.
func (e Event) memoryBytes() int {
	const eventBytes, recordBytes = 256, 64
	bytes := eventBytes
	for _, record := range e.Records {
		bytes += recordBytes + record.meteredBytes()
	}
	return bytes
}

func newRecords(stored []*millracepb.SequencedRecord) []Record {
	records := make([]Record, len(stored))
	for index, record := range stored {
		records[index] = Record{SeqNum: record.SeqNum, Timestamp: record.Timestamp, Body: record.Body}
		for _, header := range record.Headers {
			records[index].Headers = append(records[index].Headers, Header{header.Name, header.Value})
		}
	}
	return records
}
