package millrace

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"math"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"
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

// An Event is the next piece of one stream in a [Subscription].
type Event struct {
	// Stream is the name of the stream.
	Stream string
	// StreamID changes if the stream is deleted and created again. Its sequence numbers then start at 0.
	StreamID uint64
	// Records are the next records, in order. An event can have none, and must still be acknowledged.
	Records []Record
	// OmittedCommands is the number of command records that were left out of Records.
	OmittedCommands int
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
	// The sequence number after the event.
	end uint64
}

// An ackKey identifies the cursors of one session that replace each other.
type ackKey struct {
	streamID uint64
	// True for a later event that ends before the furthest one. After an election, the furthest cursor commits more.
	// After a seek, only the later one is valid.
	isReplayed bool
}

// SubscribeOptions are the settings of a [Subscription]. The zero value is valid.
type SubscribeOptions struct {
	// MemberName lets operators recognize this member of a consumer, for example by its host name.
	MemberName string
	// CommitTimeout is the time for which this member of a consumer may have events without acknowledging any. Its
	// streams then go to the other members. It is rounded up to seconds. The default is five minutes.
	CommitTimeout time.Duration
	// IncludeCommands adds command records, such as fences and trims, to the events.
	IncludeCommands bool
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

	mutex sync.Mutex
	// The ID from the first heartbeat of a consumer's latest session.
	memberID string
	// The number of sessions that have started.
	sessionsCount uint64
	// True if the server has reported the end of the latest session. Its buffered events then belong to other members.
	isExpired bool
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
// It cannot resume, so it ends with [ErrSubscriptionLost] when its connection fails. The context
// applies only to this call.
func (c *Client) Subscribe(ctx context.Context, basin, prefix string, options SubscribeOptions) (*Subscription, error) {
	source := &millracepb.SubscribeRequest_Prefix{Prefix: prefix}
	return c.subscribe(ctx, &millracepb.SubscribeRequest{Basin: basin, Source: source}, options)
}

// Consume joins a named consumer as one of its members, among which the server divides the streams. Delivery starts
// at the committed positions, and is at least once.
//
// After a failure it resumes from those positions, so events can repeat. The context applies only to this call.
func (c *Client) Consume(ctx context.Context, basin, consumer string, options SubscribeOptions) (*Subscription, error) {
	source := &millracepb.SubscribeRequest_Consumer{Consumer: consumer}
	return c.subscribe(ctx, &millracepb.SubscribeRequest{Basin: basin, Source: source}, options)
}

func (c *Client) subscribe(
	ctx context.Context, request *millracepb.SubscribeRequest, options SubscribeOptions,
) (*Subscription, error) {
	request.MemberName = options.MemberName
	request.CommitTimeoutSecs = uint32(min(math.Ceil(max(options.CommitTimeout, 0).Seconds()), math.MaxUint32))
	request.IncludeCommands = options.IncludeCommands
	s := &Subscription{
		route: &route{client: c, encryptionKey: options.EncryptionKey}, request: request,
		started: make(chan struct{}), events: make(chan Event), acknowledged: map[uint64]map[ackKey]cursor{},
		retries: c.newRetrier(subscriptionSilenceMax),
	}
	s.ctx, s.end = context.WithCancelCause(c.ctx)
	go s.receive()
	select {
	case <-s.started:
		if request.GetConsumer() != "" {
			go s.commitPeriodically()
			go s.sendHeartbeats()
		}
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
	acked := event.cursor
	if len(acked.value) == 0 {
		return
	}
	if s.acknowledged[acked.session] == nil {
		s.acknowledged[acked.session] = map[ackKey]cursor{}
	}
	cursors := s.acknowledged[acked.session]
	furthest := cursors[ackKey{event.StreamID, false}]
	key := ackKey{event.StreamID, acked.end < furthest.end}
	if acked.end > furthest.end || acked.order >= max(furthest.order, cursors[key].order) {
		cursors[key] = acked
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
	request.MemberId = s.member()
	err := client.route.call(ctx, brief, method, request, &millracepb.CommitResponse{})
	if errors.Is(err, errMemberNotFound) && request.MemberId != "" {
		// The cursors are valid without it. The session will expire, and the next gets a new ID.
		s.forgetMember(request.MemberId)
		return s.sendCommit(ctx, request)
	}
	return err
}

func (s *Subscription) member() string {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	return s.memberID
}

// forgetMember forgets a member ID that the server has refused, unless a new session has replaced it.
func (s *Subscription) forgetMember(refused string) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if s.memberID == refused {
		s.memberID = ""
	}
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

// Close commits the acknowledged events, and ends the subscription. The other members continue after those events.
func (s *Subscription) Close(ctx context.Context) error {
	defer s.end(nil)
	return s.Commit(ctx)
}

func (s *Subscription) err() error {
	if failure, ok := context.Cause(s.ctx).(*Error); ok {
		return failure
	}
	return localError(ErrClosed, "the subscription is closed")
}

// sendHeartbeats shows the server that the member is alive, with commits that have no cursors. Other commits can wait
// for a long time, for example at a rate limit.
func (s *Subscription) sendHeartbeats() {
	for ticks := time.Tick(commitInterval); s.ctx.Err() == nil; {
		select {
		case <-ticks:
			s.mutex.Lock()
			sessionsCount := s.sessionsCount
			request := &millracepb.CommitRequest{Basin: s.request.Basin, Consumer: s.request.GetConsumer()}
			request.MemberId = s.memberID
			s.mutex.Unlock()
			client := s.route.client
			once := client.newRetrier(attemptTimeoutMin)
			once.limit = 0
			method := millracepb.SubscriptionService_Commit_FullMethodName
			err := client.route.call(s.ctx, once, method, request, &millracepb.CommitResponse{})
			s.mutex.Lock()
			s.isExpired = s.isExpired || (errors.Is(err, errSessionExpired) && s.sessionsCount == sessionsCount)
			s.mutex.Unlock()
		case <-s.ctx.Done():
		}
	}
}

func (s *Subscription) hasExpired() bool {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	return s.isExpired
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
		memberID := s.member()
		failure := s.runSession(memberID)
		if s.hasStarted && s.request.GetConsumer() == "" {
			// A new session would silently skip records, even with a new token.
			if failure.Retryable {
				failure.Code = ErrSubscriptionLost
				failure.Retryable = false
			}
			s.end(failure.afterAttempts(false))
			return
		}
		if failure.Code == errMemberNotFound && memberID != "" {
			// The token is now that of another principal, or the consumer has been created again.
			s.forgetMember(memberID)
			continue
		}
		if !s.retries.backOff(s.ctx, failure) {
			s.end(failure.afterAttempts(false))
			return
		}
	}
}

func (s *Subscription) runSession(memberID string) *Error {
	a, failure := s.route.begin(s.ctx)
	if failure != nil {
		return failure
	}
	defer a.close()
	a.watchdog.start(s.retries.attemptTimeout(), download)
	request := proto.CloneOf(s.request)
	request.MemberId = memberID
	call, err := millracepb.NewSubscriptionServiceClient(a.conn).Subscribe(a.ctx, request)
	for isFirst := true; err == nil; isFirst = false {
		var response *millracepb.SubscribeResponse
		if response, err = call.Recv(); err == nil {
			a.watchdog.stop()
			if isFirst {
				s.mutex.Lock()
				s.memberID = response.GetHeartbeat().GetMemberId()
				s.sessionsCount++
				s.isExpired = false
				s.mutex.Unlock()
				s.route.client.startDiscovery()
			}
			if s.hasExpired() {
				failure := localError(errSessionExpired, "the member's session has ended")
				failure.Retryable = true
				return failure
			}
			s.deliver(response)
			a.watchdog.start(subscriptionSilenceMax, download)
		}
	}
	return a.failed(err, false)
}

func (s *Subscription) deliver(response *millracepb.SubscribeResponse) {
	s.retries.recordProgress()
	if !s.hasStarted {
		s.hasStarted = true
		close(s.started)
	}
	event := Event{Stream: response.Stream, StreamID: response.StreamId, OmittedCommands: int(response.OmittedCommands)}
	event.cursor = cursor{value: response.Cursor, session: s.session, order: s.eventsCount, end: response.EndSeqNum}
	switch kind := response.Event.(type) {
	case *millracepb.SubscribeResponse_Batch:
		event.Records = newRecords(kind.Batch.Records)
	case *millracepb.SubscribeResponse_Trimmed:
		event.Trimmed = &Range{kind.Trimmed.StartSeqNum, kind.Trimmed.EndSeqNum}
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
