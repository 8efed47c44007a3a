package millrace

import (
	"cmp"
	"context"
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync/atomic"
	"unicode/utf8"

	"google.golang.org/protobuf/proto"

	"millrace.example/clients/go/millracepb"
)

const (
	// MaxIdempotencyKeyBytes is the maximum length of the key of [Stream.AppendOnce].
	MaxIdempotencyKeyBytes = 128
	// Every epoch is exact as a number in JSON.
	epochMax = 1<<53 - 1
)

// A Stream is a handle to the stream with one name. It is safe for concurrent use.
//
// Handles are cheap. The client caches what an append needs, so a program may create a handle for each call.
type Stream struct {
	basin, name string
	route       *route
	// The stream of the last append, or nil. It outlasts an eviction from the client's cache.
	known atomic.Pointer[knownStream]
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
	// Epoch, unless it is 0, must be at least the highest epoch that the stream has stored. The stream then rejects
	// lower epochs, and records without one. It is less than 2^53, and usually a [Lease.Generation].
	//
	// Raising a stream's epoch needs the permission fence.
	Epoch uint64
}

func (c Conditions) check() *Error {
	if c.Epoch > epochMax {
		return localError(ErrInvalid, "the epoch is %d, but must be less than 2^53", c.Epoch)
	}
	return nil
}

// clone returns conditions that stay the same when the caller changes its variables.
func (c Conditions) clone() Conditions {
	if c.MatchSeqNum != nil {
		c.MatchSeqNum = proto.Uint64(*c.MatchSeqNum)
	}
	if c.FencingToken != nil {
		c.FencingToken = proto.String(*c.FencingToken)
	}
	return c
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
//
// If the stream exists, the credentials need only create-stream or any operation on its records.
//
// It fails with [ErrAlreadyExists] if the stream has a shorter retention, a smaller size limit or a weaker storage
// class than config names. That comparison needs get-stream-config, and for a class also check-tail.
func (s *Stream) EnsureWith(ctx context.Context, config *millracepb.StreamConfig) error {
	request := &millracepb.CreateStreamRequest{Basin: s.basin, Stream: s.name, Config: config}
	err := s.route.repeat(ctx, millracepb.StreamService_CreateStream_FullMethodName, request,
		&millracepb.CreateStreamResponse{})
	if err == nil {
		return nil
	}
	locate := func() error {
		request := &millracepb.LocateRequest{Basin: s.basin, Stream: s.name}
		_, err := millracepb.NewRecordServiceClient(s.route).Locate(ctx, request)
		return err
	}
	if err := ensure(err, locate); err != nil {
		return err
	}
	requested := requestedGuarantees(config, millracepb.Cipher_CIPHER_UNSPECIFIED)
	return requested.check("stream "+strconv.Quote(s.name), func() (guarantees, error) {
		request := &millracepb.GetStreamRequest{Basin: s.basin, Stream: s.name}
		response, err := millracepb.NewStreamServiceClient(s.route).GetStream(ctx, request)
		existing := existingGuarantees(response.GetConfig(), millracepb.Cipher_CIPHER_UNSPECIFIED)
		if err != nil || !requested.isInObjectStorage {
			return existing, err
		}
		// A stream can name a class for which it has fallen back to Native.
		description, err := s.Describe(ctx)
		existing.isInObjectStorage = isInObjectStorage(description.StorageClass)
		return existing, err
	})
}

// CheckTail returns the position after the last record.
func (s *Stream) CheckTail(ctx context.Context) (Position, error) {
	request := &millracepb.CheckTailRequest{Basin: s.basin, Stream: s.name}
	response, err := millracepb.NewRecordServiceClient(s.route).CheckTail(ctx, request)
	return newPosition(response.GetTail()), err
}

// Append appends the records atomically, and returns once they are durable. They must fit into one batch.
//
// The records are stored once, even if the client has to retry. If the outcome is unknown, use [Error.Retry].
//
// Concurrent calls share requests, also if their streams differ. They are stored in any order.
func (s *Stream) Append(ctx context.Context, records ...Record) (Ack, error) {
	return s.AppendIf(ctx, Conditions{}, records...)
}

// AppendIf is like [Stream.Append], but fails with [ErrSeqNumMismatch], [ErrFencingTokenMismatch] or
// [ErrEpochMismatch] if a condition does not hold.
func (s *Stream) AppendIf(ctx context.Context, conditions Conditions, records ...Record) (Ack, error) {
	return s.append(ctx, "", conditions, records)
}

// AppendOnce is like [Stream.Append], but any process may repeat it with the same idempotency key, such as the ID of an
// order. The key has 1 to 128 bytes of UTF-8.
//
// Within the server's idempotency window, by default five minutes, the stream stores one batch for each key. A repeat
// returns the original positions with [Ack.IsRepeat]. The same key with other records fails with
// [ErrIdempotencyKeyConflict]. A rejected append does not use up its key.
//
// Keys and epochs fail with [ErrInvalid] until an upgrade from version 0.8.0 is finalized.
func (s *Stream) AppendOnce(ctx context.Context, key string, records ...Record) (Ack, error) {
	return s.AppendOnceIf(ctx, key, Conditions{}, records...)
}

// AppendOnceIf is like [Stream.AppendOnce], with conditions. A repeat succeeds even if they no longer hold.
func (s *Stream) AppendOnceIf(ctx context.Context, key string, conditions Conditions, records ...Record) (Ack, error) {
	if key == "" || len(key) > MaxIdempotencyKeyBytes || !utf8.ValidString(key) {
		return Ack{}, localError(ErrInvalid, "the idempotency key must have 1 to 128 bytes of valid UTF-8")
	}
	return s.append(ctx, key, conditions, records)
}

func (s *Stream) append(ctx context.Context, key string, conditions Conditions, records []Record) (Ack, error) {
	if failure := cmp.Or(checkBatch(records), conditions.check()); failure != nil {
		return Ack{}, failure
	}
	conditions = conditions.clone()
	request := encodedAppend{records: encodeBatch(records), rest: &millracepb.AppendRequest{
		Basin: s.basin, Stream: s.name, MatchSeqNum: conditions.MatchSeqNum, FencingToken: conditions.FencingToken,
		IdempotencyKey: key, Epoch: conditions.Epoch,
	}}
	defer request.records.release()
	pending := s.newAppend(request)
	pending.hasTrim = slices.ContainsFunc(records, isTrim)
	ack, failure := pending.run(ctx)
	if failure != nil {
		if !failure.NoEffect {
			failure.retry = newSafeRetry(s, request)
		}
		return Ack{}, failure
	}
	pending.known.acknowledge(request.rest.Writer, ack.Tail.SeqNum)
	return ack, nil
}

// locate learns the ID, the tail and the nodes of the stream that has the name now. It uses no cache.
func (s *Stream) locate(ctx context.Context, intent millracepb.Intent) (*millracepb.LocateResponse, *Error) {
	request := &millracepb.LocateRequest{Basin: s.basin, Stream: s.name, Intent: intent}
	location, err := millracepb.NewRecordServiceClient(s.route).Locate(ctx, request)
	if err != nil {
		// The call may have created the stream, but the caller's records were not sent.
		return nil, err.(*Error).afterAttempts(false)
	}
	s.route.client.learnNodes(location)
	return location, nil
}
