package millrace

import (
	"context"
	"errors"
	"math"
	"math/rand/v2"
	"sync"
	"time"

	"millrace.dev/clients/go/millracepb"
)

const (
	// Each concurrent append needs a writer. A stream keeps this many for later appends.
	idleWritersMax = 64
	// An append locates its stream again at most this often.
	relocationsMax = 8
	// The server forgets writers after 15 idle minutes, and then cannot resolve a retry that names an older tail.
	tailAgeMax = 10 * time.Minute
)

// A Stream is a handle to the stream with one name. It is safe for concurrent use.
//
// Keep the handle while the stream is in use: its first append needs an extra request to locate the stream.
type Stream struct {
	basin, name string
	route       *route

	mutex sync.Mutex
	// The stream's ID and a past tail. The ID is 0 until the stream is located.
	id, knownTail uint64
	tailSeenAt    time.Time
	idleWriters   []writer
}

// A writer numbers batches, so that the server can recognize a retry.
type writer struct {
	id           uint64
	nextBatchNum uint32
}

func newWriter() writer { return writer{id: 1 + rand.Uint64N(math.MaxUint64)} }

func (w writer) isExhausted() bool { return w.nextBatchNum == math.MaxUint32 }

// Conditions make an append fail unless the stream is in the expected state.
type Conditions struct {
	// MatchSeqNum, if set, is the sequence number that the first record must get.
	MatchSeqNum *uint64
	// FencingToken, if set, is the token that the stream must have.
	FencingToken *string
}

// Stream returns a handle to a stream. It sends no request.
func (c *Client) Stream(basin, name string) *Stream {
	return &Stream{basin: basin, name: name, route: &route{client: c}}
}

// WithEncryptionKey returns a new handle to the stream, which appends and reads with this key, given in base64.
func (s *Stream) WithEncryptionKey(key string) *Stream {
	return &Stream{basin: s.basin, name: s.name, route: &route{client: s.route.client, encryptionKey: key}}
}

// Ensure creates the stream with the defaults of its basin, unless it exists.
func (s *Stream) Ensure(ctx context.Context) error {
	return s.EnsureWith(ctx, nil)
}

// EnsureWith creates the stream with config, unless it exists. An existing stream keeps its configuration.
func (s *Stream) EnsureWith(ctx context.Context, config *millracepb.StreamConfig) error {
	request := &millracepb.CreateStreamRequest{Basin: s.basin, Stream: s.name, Config: config}
	_, err := millracepb.NewStreamServiceClient(s.route).CreateStream(ctx, request)
	return ignoreAlreadyExists(err)
}

// CheckTail returns the position after the last record.
func (s *Stream) CheckTail(ctx context.Context) (Position, error) {
	request := &millracepb.CheckTailRequest{Basin: s.basin, Stream: s.name}
	response, err := millracepb.NewRecordServiceClient(s.route).CheckTail(ctx, request)
	return newPosition(response.GetTail()), err
}

// Append appends the records atomically, and returns once they are durable. They must fit into one batch.
//
// The records are stored once, even if the client has to retry. Concurrent calls are stored in any order.
func (s *Stream) Append(ctx context.Context, records ...Record) (Ack, error) {
	return s.AppendIf(ctx, Conditions{}, records...)
}

// AppendIf is like [Stream.Append], but fails with [ErrSeqNumMismatch] or [ErrFencingTokenMismatch] if a condition does
// not hold.
func (s *Stream) AppendIf(ctx context.Context, conditions Conditions, records ...Record) (Ack, error) {
	if failure := checkBatch(records); failure != nil {
		return Ack{}, failure
	}
	request := &encodedAppend{records: encodeBatch(records), rest: &millracepb.AppendRequest{
		Basin: s.basin, Stream: s.name, MatchSeqNum: conditions.MatchSeqNum, FencingToken: conditions.FencingToken,
	}}
	defer request.records.release()
	s.mutex.Lock()
	isLocated := s.id != 0 && time.Since(s.tailSeenAt) <= tailAgeMax
	s.mutex.Unlock()
	for relocations := 0; ; relocations++ {
		if !isLocated || relocations > 0 {
			if _, err := s.locate(ctx, millracepb.Intent_INTENT_APPEND); err != nil {
				return Ack{}, err
			}
		}
		ack, err := s.appendLocated(ctx, request)
		// The known tail is too old, or another stream may have the name now.
		isStale := errors.Is(err, errWriterForgotten) || errors.Is(err, ErrStreamNotFound)
		if !isStale || !errors.Is(err, ErrNoEffect) || relocations == relocationsMax {
			return ack, err
		}
	}
}

func (s *Stream) appendLocated(ctx context.Context, request *encodedAppend) (Ack, error) {
	s.mutex.Lock()
	id, knownTail, taken := s.id, s.knownTail, newWriter()
	if last := len(s.idleWriters) - 1; last >= 0 {
		taken, s.idleWriters = s.idleWriters[last], s.idleWriters[:last]
	}
	s.mutex.Unlock()
	request.rest.StreamId = id
	request.rest.Writer = &millracepb.Writer{Id: taken.id, BatchNum: taken.nextBatchNum, KnownTail: knownTail}
	var response millracepb.AppendResponse
	// After a failure the writer is dropped, because a delayed attempt could still use its batch number.
	if err := s.route.Invoke(ctx, millracepb.RecordService_Append_FullMethodName, request, &response); err != nil {
		return Ack{}, err
	}
	taken.nextBatchNum++
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if s.id == id {
		s.knownTail, s.tailSeenAt = max(s.knownTail, response.Tail.GetSeqNum()), time.Now()
		if len(s.idleWriters) < idleWritersMax && !taken.isExhausted() {
			s.idleWriters = append(s.idleWriters, taken)
		}
	}
	return Ack{newPosition(response.Start), newPosition(response.End), newPosition(response.Tail)}, nil
}

// locate learns the ID, the tail and the nodes of the stream that has the name now.
func (s *Stream) locate(ctx context.Context, intent millracepb.Intent) (*millracepb.LocateResponse, *Error) {
	request := &millracepb.LocateRequest{Basin: s.basin, Stream: s.name, Intent: intent}
	location, err := millracepb.NewRecordServiceClient(s.route).Locate(ctx, request)
	if err != nil {
		// The call may have created the stream, but the caller's records were not sent.
		return nil, err.(*Error).afterAttempts(false)
	}
	if client := s.route.client; !client.config.DisableRouting && location.ClusterId != "" {
		client.nodes.learn(location)
		client.startDiscovery()
	}
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if s.id != location.StreamId {
		s.id, s.idleWriters = location.StreamId, nil
	}
	s.knownTail, s.tailSeenAt = location.Tail.GetSeqNum(), time.Now()
	return location, nil
}
