package millrace

import (
	"context"
	"io"
	"iter"
	"math"
	"time"

	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"millrace.example/clients/go/millracepb"
)

// The server sends a heartbeat at least every 15 seconds.
const readSilenceMax = 20 * time.Second

const acceptGapsHint = "; to continue after them, set AcceptGaps"

// A Start is the first record of a read. The zero value is the oldest retained record.
type Start struct {
	kind  startKind
	value uint64
}

type startKind int

const (
	startAtSeqNum startKind = iota
	startAtTime
	startBeforeTail
)

// FromSeqNum starts at a sequence number. The read fails with [ErrRecordsRemoved] if that record was trimmed or has
// expired, except that 0 is the oldest retained record.
func FromSeqNum(seqNum uint64) Start { return Start{startAtSeqNum, seqNum} }

// FromTime starts at the first record with this timestamp or a later one, or at the tail if there is none.
func FromTime(start time.Time) Start { return Start{startAtTime, uint64(max(start.UnixMilli(), 0))} }

// FromTail starts this many records before the tail. With 0, only new records are read.
func FromTail(records uint64) Start { return Start{startBeforeTail, records} }

// ReadOptions select the records of a read. The zero value reads all retained records and ends at the tail.
type ReadOptions struct {
	Start Start
	// Follow makes the read wait at the tail for new records.
	Follow bool
	// Count is the maximum number of records, or 0 for no limit.
	Count uint64
	// Until, if set, ends the read before the first record with this timestamp or a later one.
	Until time.Time
	// AcceptGaps makes the read continue after records that were trimmed, have expired or are marked as lost.
	AcceptGaps bool
}

// Read returns an iterator over the stream's records, in order. It resumes after a failure, without repeating a record.
//
// An error is the last value. A stream that is deleted during the read yields [ErrStreamNotFound], even if it is
// created again. If the next records are gone, the error is [ErrRecordsRemoved], unless [ReadOptions.AcceptGaps] is
// set. Numbers without a record, as after compaction or a restore, are no gap.
func (s *Stream) Read(ctx context.Context, options ReadOptions) iter.Seq2[Record, error] {
	return func(yield func(Record, error) bool) {
		location, failure := s.locate(ctx, millracepb.Intent_INTENT_READ)
		if failure != nil {
			yield(Record{}, failure)
			return
		}
		ctx := ctx
		if !options.AcceptGaps {
			ctx = metadata.AppendToOutgoingContext(ctx, "millrace-fail-on-gap", "1")
		}
		r := &reader{route: s.route, request: s.readRequest(options, location), yield: yield}
		r.retries = s.route.client.newRetrier(readSilenceMax)
		r.isEndless = options.Follow && options.Count == 0 && options.Until.IsZero()
		for !r.isComplete {
			failure := r.runSession(ctx)
			if failure == nil {
				continue
			}
			if failure.Code == errUnwritten && !options.Follow {
				return
			}
			if failure.Code == ErrRecordsRemoved {
				failure.Message += acceptGapsHint
			}
			if !r.retries.backOff(ctx, failure) {
				yield(Record{}, finalError(ctx, failure, false))
				return
			}
		}
	}
}

// readRequest returns a request whose start does not depend on when it is sent. The exception is most tail offsets,
// which only the server can locate, because a stream may have skipped sequence numbers.
func (s *Stream) readRequest(options ReadOptions, location *millracepb.LocateResponse) *millracepb.ReadRequest {
	request := &millracepb.ReadRequest{Basin: s.basin, Stream: s.name, StreamId: location.StreamId}
	request.WaitSecs = new(uint32)
	tail, start := newPosition(location.Tail), options.Start
	wantsAll := start == FromSeqNum(0) || start.kind == startBeforeTail && start.value >= tail.SeqNum
	switch {
	case wantsAll && tail.SeqNum > 0:
		// Unlike the sequence number 0, this start has no gap before the oldest retained record.
		request.Start = &millracepb.ReadRequest_TailOffset{TailOffset: math.MaxUint64}
	case start.kind == startAtSeqNum:
		request.Start = &millracepb.ReadRequest_SeqNum{SeqNum: start.value}
	case wantsAll || start == FromTail(0):
		request.Start = &millracepb.ReadRequest_SeqNum{SeqNum: tail.SeqNum}
	case start.kind == startBeforeTail:
		request.Start = &millracepb.ReadRequest_TailOffset{TailOffset: start.value}
	case start.value > tail.Timestamp:
		request.Start = &millracepb.ReadRequest_SeqNum{SeqNum: tail.SeqNum}
	default:
		request.Start = &millracepb.ReadRequest_Timestamp{Timestamp: start.value}
	}
	if options.Follow {
		*request.WaitSecs = math.MaxUint32
	}
	if options.Count > 0 {
		request.Count = proto.Uint64(options.Count)
	}
	if !options.Until.IsZero() {
		request.Until = proto.Uint64(uint64(max(options.Until.UnixMilli(), 0)))
	}
	return request
}

type reader struct {
	route *route
	// The request for the records that are not delivered yet.
	request *millracepb.ReadRequest
	yield   func(Record, error) bool
	retries *retrier
	// True if the server has no reason to end a session.
	isEndless bool
	// True if the read has reached a limit, or the caller has stopped iterating.
	isComplete bool
}

// runSession reads from one node. It returns nil if the read is complete, or if it should continue at the leader.
func (r *reader) runSession(ctx context.Context) *Error {
	a, failure := r.route.begin(ctx, r.retries.mayLeave())
	if failure != nil {
		return failure
	}
	defer a.close()
	a.describe(millracepb.RecordService_ReadSession_FullMethodName, r.request)
	a.watchdog.start(r.retries.attemptTimeout(), download)
	call, err := millracepb.NewRecordServiceClient(a.conn).ReadSession(a.ctx, r.request)
	if err != nil {
		return a.failed(err, false)
	}
	var response decodedRead
	isForwarded := false
	for isFirst := true; ; isFirst = false {
		if err := call.RecvMsg(&response); err == io.EOF && !r.isEndless {
			a.report(nil)
			r.isComplete = true
			return nil
		} else if err != nil {
			return a.failed(err, false)
		}
		a.watchdog.stop()
		a.recordProgress(r.retries)
		// Only the first response names the leader.
		if isFirst {
			a.recordLeader(response.leader)
			isForwarded = response.leader != ""
		}
		if len(response.records) == 0 {
			// After a heartbeat, no record remains before the tail. A retry must deliver every record from there on.
			r.request.Start = &millracepb.ReadRequest_SeqNum{SeqNum: response.tailSeqNum}
		}
		r.isComplete = !r.deliver(response.records)
		// Moving only after records prevents a busy loop between two nodes that each name the other as the leader.
		if r.isComplete || isForwarded && len(response.records) > 0 && a.canMoveToLeader() {
			return nil
		}
		a.watchdog.start(readSilenceMax, download)
	}
}

// deliver yields records, and returns whether more are wanted.
func (r *reader) deliver(records []Record) bool {
	for _, record := range records {
		if !r.yield(record, nil) {
			return false
		}
	}
	if len(records) > 0 {
		r.request.Start = &millracepb.ReadRequest_SeqNum{SeqNum: records[len(records)-1].SeqNum + 1}
	}
	if r.request.Count == nil {
		return true
	}
	*r.request.Count -= min(*r.request.Count, uint64(len(records)))
	return *r.request.Count > 0
}
