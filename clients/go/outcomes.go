package millrace

import (
	"cmp"
	"errors"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"millrace.example/clients/go/millracepb"
)

// The server's limits.
const (
	commitCursorsMax = 1000
	retryDelayMax    = time.Hour
	reasonBytesMax   = 256
)

// errUnstarted is the cause with which a busy member returns an event. It does not raise the attempt.
var errUnstarted = errors.New("the event was not started")

// outcomes holds a member's acknowledgements and failures until they are committed. They are grouped by session,
// because a restore of the server invalidates all cursors of a session together.
type outcomes map[uint64]map[outcomeKey]outcome

// An outcomeKey identifies the outcomes of one session that replace each other.
type outcomeKey struct {
	streamID uint64
	kind     outcomeKind
}

type outcomeKind int

const (
	furthestAck outcomeKind = iota
	// A later event that ends before the furthest one. After an election, the furthest cursor commits more. After a
	// seek, only the later one is valid.
	replayedAck
	failedEvent
)

type outcome struct {
	key        outcomeKey
	cursor     []byte
	order, end uint64
	// It is nil in an acknowledgement.
	failure *millracepb.EventFailure
}

// A commitBatch has the outcomes for one request.
type commitBatch struct {
	session  uint64
	outcomes []outcome
}

func (o outcomes) addAck(event Event) {
	acked := event.delivery
	pending := o.ofSession(acked.session)
	key := outcomeKey{event.StreamID, furthestAck}
	furthest := pending[key]
	if acked.end < furthest.end {
		key.kind = replayedAck
	}
	if acked.end > furthest.end || acked.order >= max(furthest.order, pending[key].order) {
		pending[key] = outcome{key: key, cursor: acked.cursor, order: acked.order, end: acked.end}
	}
}

// addFailure replaces the stream's pending failure. The cause may be nil.
func (o outcomes) addFailure(event Event, cause error) {
	failed := event.delivery
	failure := &millracepb.EventFailure{Cursor: failed.cursor, Unstarted: cause == errUnstarted}
	if cause != nil && !failure.Unstarted {
		// A request with invalid UTF-8 cannot be encoded. The second call removes a character that the limit has split.
		reason := strings.ToValidUTF8(cause.Error(), "?")
		failure.Reason = strings.ToValidUTF8(reason[:min(len(reason), reasonBytesMax)], "")
	}
	if retry := (*RetryLater)(nil); errors.As(cause, &retry) {
		failure.DelayMs = proto.Uint32(uint32(min(max(retry.Delay, 0), retryDelayMax).Milliseconds()))
	}
	o.removeFailure(event.StreamID)
	key := outcomeKey{event.StreamID, failedEvent}
	o.ofSession(failed.session)[key] = outcome{key: key, order: failed.order, failure: failure}
}

func (o outcomes) removeFailure(streamID uint64) {
	for session := range o {
		o.remove(session, outcomeKey{streamID, failedEvent})
	}
}

// batches returns all outcomes, with the latest session first. The streams of a group have adjacent IDs, so a group
// that is unavailable fails few of the requests. A stream's failure follows its acknowledgements.
func (o outcomes) batches() []commitBatch {
	byKey := func(a, b outcome) int {
		return cmp.Or(cmp.Compare(a.key.streamID, b.key.streamID), cmp.Compare(a.key.kind, b.key.kind))
	}
	var batches []commitBatch
	for _, session := range slices.Backward(slices.Sorted(maps.Keys(o))) {
		for chunk := range slices.Chunk(slices.SortedFunc(maps.Values(o[session]), byKey), commitCursorsMax) {
			batches = append(batches, commitBatch{session, chunk})
		}
	}
	return batches
}

// forget removes the outcomes of a batch, but not those that have replaced them.
func (o outcomes) forget(batch commitBatch) {
	for _, sent := range batch.outcomes {
		if o[batch.session][sent.key].order == sent.order {
			o.remove(batch.session, sent.key)
		}
	}
}

func (o outcomes) ofSession(session uint64) map[outcomeKey]outcome {
	if o[session] == nil {
		o[session] = map[outcomeKey]outcome{}
	}
	return o[session]
}

func (o outcomes) remove(session uint64, key outcomeKey) {
	delete(o[session], key)
	if len(o[session]) == 0 {
		delete(o, session)
	}
}
