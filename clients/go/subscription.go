package millrace

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"millrace.dev/clients/go/millracepb"
)

const (
	// The server sends a heartbeat every 2 seconds.
	subscriptionSilenceMax = 10 * time.Second
	commitInterval         = time.Second
	commitCursorsMax       = 1000
	// The time for which one request is retried. The commit then starts again, with the latest acknowledgements.
	commitRetryTimeout = time.Second
)

const (
	// This limits how often a subscription can take its part back from another process.
	abandonedCallsMax = 3
	// The time for which Linux retransmits a request by default.
	abandonedDelayMax = 15 * time.Minute
)

// An Event is the next piece of one stream in a [Subscription].
type Event struct {
	// Stream is the name of the stream.
	Stream string
	// StreamID changes if the stream is deleted and created again. Its sequence numbers then start at 0.
	StreamID uint64
	// Records are the next records, in order. An event can have none, and must still be acknowledged.
	Records []Record
	// Trimmed, if set, has the records that were trimmed or expired before they could be delivered.
	Trimmed *Range
	// Err, if set, is the reason why this stream cannot be read. The subscription continues with the other streams.
	Err error

	cursor cursor
}

// A Range is the sequence numbers from Start up to, but not including, End.
type Range struct {
	Start, End uint64
}

type cursor struct {
	value []byte
	// The number of earlier calls of the subscription.
	session uint64
	// The number of earlier events in the subscription.
	order uint64
	// The sequence number after the event, or 0 if the event does not show it.
	end uint64
}

// replaces reports whether c commits more than old. After an election, a later event can end earlier.
func (c cursor) replaces(old cursor) bool {
	return len(c.value) > 0 && cmp.Or(cmp.Compare(c.end, old.end), cmp.Compare(c.order, old.order)) >= 0
}

// An ackKey identifies the cursors of one session that can be compared, although they are opaque.
type ackKey struct {
	streamID uint64
	hasEnd   bool
}

// SubscribeOptions are the settings of a [Subscription]. The zero value is valid.
type SubscribeOptions struct {
	// Parts is the number of processes that share the streams, and Part is this process's, from 0 to Parts - 1.
	Part, Parts uint32
	// EncryptionKey, in base64, decrypts all streams.
	EncryptionKey string
}

// A Subscription delivers the records of all streams under a prefix. Each stream arrives in order, and streams take
// turns. It is safe for concurrent use, and must be closed.
type Subscription struct {
	route   *route
	request *millracepb.SubscribeRequest
	// The cause of the context is the error that ended the subscription.
	ctx     context.Context
	end     context.CancelCauseFunc
	started chan struct{}
	events  chan Event

	// Only the goroutine that receives uses these fields.
	hasStarted  bool
	eventsCount uint64
	session     uint64
	retries     *retrier
	// The times at which the latest calls ended without any response, oldest first. A partition or a frozen node can
	// delay such a call until it supersedes a later session, so each permits one retry after ErrSuperseded.
	abandoned []time.Time

	mutex sync.Mutex
	// The furthest acknowledged cursors, until they are committed. They are grouped by session, because a restore of
	// the server invalidates all cursors of a session together.
	acknowledged map[uint64]map[ackKey]cursor
}

// CreateConsumer creates a named consumer of the streams under a prefix, unless it exists with the same settings. It
// starts at the oldest retained records if fromEarliest is true, and otherwise with the records that are appended next.
func (c *Client) CreateConsumer(ctx context.Context, basin, consumer, prefix string, fromEarliest bool) error {
	request := &millracepb.CreateConsumerRequest{Basin: basin, Consumer: consumer, Prefix: prefix}
	if fromEarliest {
		request.Start = millracepb.ConsumerStart_CONSUMER_START_EARLIEST
	}
	_, err := millracepb.NewConsumerServiceClient(c.route).CreateConsumer(ctx, request)
	return err
}

// Subscribe follows the streams under a prefix from now on. It delivers every record that is appended after it returns.
//
// The server stores no positions for it, so it cannot resume. After a failure it ends with [ErrSubscriptionLost]. The
// context applies only to this call.
func (c *Client) Subscribe(ctx context.Context, basin, prefix string, options SubscribeOptions) (*Subscription, error) {
	source := &millracepb.SubscribeRequest_Prefix{Prefix: prefix}
	return c.subscribe(ctx, &millracepb.SubscribeRequest{Basin: basin, Source: source}, options)
}

// Consume follows the streams of a named consumer from its committed positions, with at-least-once delivery.
//
// After a failure it resumes from those positions, so events can repeat. It ends with [ErrSuperseded] if another
// process takes over its part. The context applies only to this call.
func (c *Client) Consume(ctx context.Context, basin, consumer string, options SubscribeOptions) (*Subscription, error) {
	source := &millracepb.SubscribeRequest_Consumer{Consumer: consumer}
	return c.subscribe(ctx, &millracepb.SubscribeRequest{Basin: basin, Source: source}, options)
}

func (c *Client) subscribe(
	ctx context.Context, request *millracepb.SubscribeRequest, options SubscribeOptions,
) (*Subscription, error) {
	request.Part, request.Parts = options.Part, options.Parts
	s := &Subscription{
		route: &route{client: c, encryptionKey: options.EncryptionKey}, request: request,
		started: make(chan struct{}), events: make(chan Event), acknowledged: map[uint64]map[ackKey]cursor{},
		retries: c.newRetrier(subscriptionSilenceMax),
	}
	s.ctx, s.end = context.WithCancelCause(c.ctx)
	go s.receive()
	select {
	case <-s.started:
		go s.commitPeriodically()
		return s, nil
	case <-s.ctx.Done():
		return nil, s.err()
	case <-ctx.Done():
		s.end(nil)
		return nil, contextError(ctx.Err(), true)
	}
}

// Next waits for the next event. If the context ends first, the subscription stays usable. Any other error is final.
func (s *Subscription) Next(ctx context.Context) (Event, error) {
	select {
	case event := <-s.events:
		return event, nil
	case <-s.ctx.Done():
		return Event{}, s.err()
	case <-ctx.Done():
		return Event{}, contextError(ctx.Err(), true)
	}
}

// Ack marks an event, and all earlier events of its stream, as processed. The subscription commits that within about a
// second. Ack does nothing in an unnamed subscription.
func (s *Subscription) Ack(event Event) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	session, key := event.cursor.session, ackKey{event.StreamID, event.cursor.end != 0}
	if event.cursor.replaces(s.acknowledged[session][key]) {
		if s.acknowledged[session] == nil {
			s.acknowledged[session] = map[ackKey]cursor{}
		}
		s.acknowledged[session][key] = event.cursor
	}
}

// Commit returns once the server has durably stored the positions of the acknowledged events.
//
// After an error, a later commit includes the same events. The exception is [ErrInvalid]: those events are from before
// a restore of the server, and are forgotten.
func (s *Subscription) Commit(ctx context.Context) error {
	retries := s.route.client.newRetrier(attemptTimeoutMin)
	var invalid error
	for {
		err := s.commitPending(ctx, &invalid)
		failure, ok := err.(*Error)
		if !ok {
			retries.recordProgress()
			return cmp.Or(err, invalid)
		}
		// A rejected token has been renewed once already.
		if !failure.Retryable || !retries.backOff(ctx, failure) {
			return finalError(ctx, failure, !failure.NoEffect)
		}
	}
}

// commitPending sends all pending acknowledgements, including those that follow a request with an unavailable group.
// The streams of a group have adjacent IDs, so such a group fails few of the requests. Cursors that the server will
// never accept are forgotten, and that error is stored in invalid.
func (s *Subscription) commitPending(ctx context.Context, invalid *error) error {
	s.mutex.Lock()
	var pending []map[ackKey]cursor
	for _, session := range slices.Sorted(maps.Keys(s.acknowledged)) {
		pending = append(pending, maps.Clone(s.acknowledged[session]))
	}
	s.mutex.Unlock()
	byStreamID := func(a, b ackKey) int { return cmp.Compare(a.streamID, b.streamID) }
	var unavailable error
	for _, cursors := range slices.Backward(pending) {
		for keys := range slices.Chunk(slices.SortedFunc(maps.Keys(cursors), byStreamID), commitCursorsMax) {
			request := &millracepb.CommitRequest{Basin: s.request.Basin, Consumer: s.request.GetConsumer()}
			for _, key := range keys {
				request.Cursors = append(request.Cursors, cursors[key].value)
			}
			switch err := s.sendCommit(ctx, request); {
			case err == nil:
				s.forget(keys, cursors)
			case errors.Is(err, ErrInvalid):
				s.forget(keys, cursors)
				*invalid = err
			case errors.Is(err, errUnavailable):
				unavailable = err
			default:
				return err
			}
		}
	}
	return unavailable
}

func (s *Subscription) sendCommit(ctx context.Context, request *millracepb.CommitRequest) error {
	client := s.route.client
	brief := client.newRetrier(attemptTimeoutMin)
	brief.limit = min(brief.limit, commitRetryTimeout)
	method := millracepb.SubscriptionService_Commit_FullMethodName
	return client.route.call(ctx, brief, method, request, &millracepb.CommitResponse{})
}

// forget removes the acknowledgements with these keys, but not those that have replaced them.
func (s *Subscription) forget(keys []ackKey, cursors map[ackKey]cursor) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	for _, key := range keys {
		session := cursors[key].session
		if s.acknowledged[session][key].order == cursors[key].order {
			delete(s.acknowledged[session], key)
		}
		if len(s.acknowledged[session]) == 0 {
			delete(s.acknowledged, session)
		}
	}
}

// Close ends the subscription, and commits the acknowledged events.
func (s *Subscription) Close(ctx context.Context) error {
	s.end(nil)
	return s.Commit(ctx)
}

func (s *Subscription) err() error {
	if failure, ok := context.Cause(s.ctx).(*Error); ok {
		return failure
	}
	return localError(ErrClosed, "the subscription is closed")
}

func (s *Subscription) commitPeriodically() {
	for ticks := time.Tick(commitInterval); s.ctx.Err() == nil; {
		select {
		case <-ticks:
			if failure, ok := s.Commit(s.ctx).(*Error); ok && !failure.Retryable && failure.Code != ErrInvalid {
				s.end(failure)
			}
		case <-s.ctx.Done():
		}
	}
}

func (s *Subscription) receive() {
	for ; ; s.session++ {
		failure := s.runSession()
		if s.hasStarted && s.request.GetConsumer() == "" {
			// A new session would silently skip records, even with a new token.
			if failure.Retryable {
				failure.Code = ErrSubscriptionLost
				failure.Retryable = false
			}
			s.end(failure.afterAttempts(false))
			return
		}
		if last := len(s.abandoned) - 1; failure.Code == ErrSuperseded && last >= 0 {
			failure.Retryable = time.Since(s.abandoned[last]) < abandonedDelayMax
			s.abandoned = s.abandoned[:last]
		}
		if !s.retries.backOff(s.ctx, failure) {
			s.end(failure.afterAttempts(false))
			return
		}
	}
}

func (s *Subscription) runSession() *Error {
	a, failure := s.route.begin(s.ctx)
	if failure != nil {
		return failure
	}
	defer a.close()
	a.watchdog.start(s.retries.attemptTimeout(), download)
	call, err := millracepb.NewSubscriptionServiceClient(a.conn).Subscribe(a.ctx, s.request)
	mayStillArrive := err == nil
	for err == nil {
		var response *millracepb.SubscribeResponse
		if response, err = call.Recv(); err == nil {
			a.watchdog.stop()
			if mayStillArrive {
				mayStillArrive = false
				s.route.client.startDiscovery()
			}
			s.deliver(response)
			a.watchdog.start(subscriptionSilenceMax, download)
		}
	}
	failure = a.failed(err, false)
	if mayStillArrive && failure.Code == ErrNoResponse {
		s.abandoned = append(s.abandoned, time.Now())
		s.abandoned = s.abandoned[max(0, len(s.abandoned)-abandonedCallsMax):]
	}
	return failure
}

func (s *Subscription) deliver(response *millracepb.SubscribeResponse) {
	s.retries.recordProgress()
	if !s.hasStarted {
		s.hasStarted = true
		close(s.started)
	}
	event := Event{Stream: response.Stream, StreamID: response.StreamId}
	event.cursor = cursor{value: response.Cursor, session: s.session, order: s.eventsCount}
	switch kind := response.Event.(type) {
	case *millracepb.SubscribeResponse_Batch:
		event.Records = newRecords(kind.Batch.Records)
		if count := len(event.Records); count > 0 {
			event.cursor.end = event.Records[count-1].SeqNum + 1
		}
	case *millracepb.SubscribeResponse_Trimmed:
		event.Trimmed = &Range{kind.Trimmed.StartSeqNum, kind.Trimmed.EndSeqNum}
		event.cursor.end = event.Trimmed.End
	case *millracepb.SubscribeResponse_Error:
		event.Err = localError(Code(kind.Error.Code), "%s", kind.Error.Message)
	default:
		return
	}
	s.eventsCount++
	select {
	case s.events <- event:
	case <-s.ctx.Done():
	}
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
