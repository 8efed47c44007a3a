package millrace

import (
	"cmp"
	"context"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"millrace.example/clients/go/millracepb"
)

const defaultBufferBytes = 16 << 20

// ProducerOptions are the settings of a [Producer]. The zero value is valid.
type ProducerOptions struct {
	// Conditions apply to every batch. MatchSeqNum is that of the first record, and advances with each record.
	Conditions
	// BufferBytes is the metered size of the unacknowledged records at which Send waits. The default is 16 MiB.
	BufferBytes int
}

// A Producer appends records to one stream, in the order of the calls to [Producer.Send]. It is safe for concurrent
// use.
//
// A record is sent at once unless several batches are in flight. Records then gather in the next batch, so batches grow
// with the load. After a failure, the producer sends the unacknowledged batches again, and the server stores each once.
//
// An error that retries cannot resolve fails all unacknowledged and later records. The stream then has the
// acknowledged records, followed by the first few, possibly none, of those whose outcome is unknown. If there are such
// records, [Error.Retry] on the error of Flush or Close completes the stream. A producer that stops with
// unacknowledged records also logs a warning with their number.
type Producer struct {
	stream   *Stream
	streamID uint64
	options  ProducerOptions
	cancel   context.CancelFunc
	// Holds a value if the sender may have work.
	wake chan struct{}
	// Closed once err is final.
	stopped chan struct{}

	mutex sync.Mutex
	// The unacknowledged batches, in order.
	batches     []*batch
	bufferBytes int
	writer      writer
	knownTail   uint64
	tailSeenAt  time.Time
	// The sequence number that the next batch must get, if there is such a condition.
	nextSeqNum uint64
	isClosing  bool
	err        *Error
}

type batch struct {
	// It is nil once the batch has its result, because tickets keep the batch.
	records                    *recordBuffer
	recordsCount, meteredBytes int
	// Set at the first attempt, after which the batch takes no more records.
	writer      *millracepb.Writer
	matchSeqNum *uint64
	// True if an attempt may have been stored.
	mayBeStored bool
	// True if an attempt was abandoned without a response. A frozen node may still store it.
	isUnanswered bool
	// Closed once startSeqNum or err is set.
	done        chan struct{}
	startSeqNum uint64
	err         *Error
}

func (b *batch) hasRoom(meteredBytes int) bool {
	return b.recordsCount < MaxBatchRecords && b.meteredBytes+meteredBytes <= MaxBatchBytes
}

// finish publishes startSeqNum or err.
func (b *batch) finish() {
	b.records.release()
	b.records = nil
	close(b.done)
}

// A Ticket is the pending result of one record.
type Ticket struct {
	route *route
	batch *batch
	index int
}

// Done returns a channel that is closed once [Ticket.Wait] would not block.
func (t Ticket) Done() <-chan struct{} { return t.batch.done }

// Wait returns the record's sequence number once it is durable. If the context ends first, the record is still sent.
func (t Ticket) Wait(ctx context.Context) (uint64, error) {
	select {
	case <-t.batch.done:
	case <-ctx.Done():
	}
	// A known outcome takes precedence over a context that has ended too.
	select {
	case <-t.batch.done:
	default:
		return 0, t.route.waitError(ctx, false, awaitedAck)
	}
	if t.batch.err != nil {
		return 0, t.batch.err
	}
	return t.batch.startSeqNum + uint64(t.index), nil
}

// NewProducer locates the stream and returns a producer, which must be closed. The context applies only to this call.
func (s *Stream) NewProducer(ctx context.Context, options ProducerOptions) (*Producer, error) {
	if failure := s.checkEpoch(ctx, options.Conditions); failure != nil {
		return nil, failure
	}
	location, err := s.locate(ctx, millracepb.Intent_INTENT_APPEND)
	if err != nil {
		return nil, err
	}
	options.Conditions = options.clone()
	options.BufferBytes = cmp.Or(options.BufferBytes, defaultBufferBytes)
	p := &Producer{
		stream: s, streamID: location.StreamId, options: options, writer: newWriter(),
		knownTail: location.Tail.GetSeqNum(), tailSeenAt: time.Now(),
		wake: make(chan struct{}, 1), stopped: make(chan struct{}),
	}
	if options.MatchSeqNum != nil {
		p.nextSeqNum = *options.MatchSeqNum
	}
	ctx, p.cancel = context.WithCancel(s.route.client.ctx)
	if !s.route.client.producers.add(p) {
		p.cancel()
		return nil, localError(ErrClosed, "the client is closed")
	}
	go p.run(ctx)
	return p, nil
}

// checkEpoch returns nil if the conditions have no epoch, or one that the server enforces.
func (s *Stream) checkEpoch(ctx context.Context, conditions Conditions) *Error {
	if failure := conditions.check(); failure != nil || conditions.Epoch == 0 {
		return failure
	}
	return s.route.requireKeysLevel(ctx)
}

// Send copies a record into the buffer, and waits first while the buffer is full. If it fails, the record is not sent.
func (p *Producer) Send(ctx context.Context, record Record) (Ticket, error) {
	size := record.meteredBytes()
	if size > MaxBatchBytes {
		return Ticket{}, localError(ErrInvalid, "the record has %d metered bytes, but the limit is 1 MiB", size)
	}
	for {
		ticket, oldest, err := p.tryAdd(record, size)
		if oldest == nil {
			return ticket, err
		}
		select {
		case <-oldest.done:
		case <-ctx.Done():
			return Ticket{}, p.stream.route.waitError(ctx, true, awaitedRoom)
		}
	}
}

// tryAdd adds a record. If the buffer is full, it instead returns the batch that will make room next.
func (p *Producer) tryAdd(record Record, size int) (Ticket, *batch, error) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	switch {
	case p.err != nil:
		return Ticket{}, nil, p.err.afterAttempts(false)
	case p.isClosing:
		return Ticket{}, nil, localError(ErrClosed, "the producer is closed")
	case len(p.batches) > 0 && p.bufferBytes+size > p.options.BufferBytes:
		return Ticket{}, p.batches[0], nil
	}
	last := p.lastBatch()
	if last == nil || last.writer != nil || !last.hasRoom(size) {
		capacity := 0
		if last != nil {
			// Under load, batches have similar sizes.
			capacity = len(last.records.data)
		}
		last = &batch{records: newRecordBuffer(capacity), done: make(chan struct{})}
		p.batches = append(p.batches, last)
		p.wakeSender()
	}
	last.records.add(record)
	last.recordsCount++
	last.meteredBytes += size
	p.bufferBytes += size
	return Ticket{p.stream.route, last, last.recordsCount - 1}, nil, nil
}

// Flush waits until all records sent so far are durable, or returns the error that stopped the producer.
func (p *Producer) Flush(ctx context.Context) error {
	p.mutex.Lock()
	last := p.lastBatch()
	p.mutex.Unlock()
	if last != nil {
		select {
		case <-last.done:
			if last.err == nil {
				return nil
			}
		case <-ctx.Done():
			return p.stream.route.waitError(ctx, false, awaitedAck)
		}
	}
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if p.err != nil {
		return p.err
	}
	return nil
}

// Close flushes the producer and stops it. If the context ends first, the unacknowledged records fail.
func (p *Producer) Close(ctx context.Context) error {
	p.refuseRecords()
	err := p.Flush(ctx)
	p.cancel()
	<-p.stopped
	switch {
	case p.err == nil:
		return nil
	case err == p.err || ctx.Err() == nil:
		return p.err
	}
	// The context has ended first.
	failure := p.stream.route.waitError(ctx, p.err.NoEffect, awaitedAck)
	failure.retry = p.err.retry
	return failure
}

func (p *Producer) refuseRecords() {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	p.isClosing = true
}

func (p *Producer) lastBatch() *batch {
	if len(p.batches) == 0 {
		return nil
	}
	return p.batches[len(p.batches)-1]
}

// number gives a batch its place in the writer's sequence. The caller holds the mutex.
func (p *Producer) number(next *batch) {
	if p.writer.isExhausted() {
		p.writer = newWriter()
	}
	next.writer = &millracepb.Writer{Id: p.writer.id, BatchNum: p.writer.nextBatchNum, KnownTail: p.knownTail}
	p.writer.nextBatchNum++
	if p.options.MatchSeqNum != nil {
		next.matchSeqNum = proto.Uint64(p.nextSeqNum)
		p.nextSeqNum += uint64(next.recordsCount)
	}
}

func (p *Producer) wakeSender() {
	select {
	case p.wake <- struct{}{}:
	default:
	}
}

// run opens one session after another, until the producer is closed or fails.
func (p *Producer) run(ctx context.Context) {
	retries := p.stream.route.client.newRetrier(attemptTimeoutMin)
	var failure *Error
	for failure == nil && p.awaitBatch(ctx) {
		if time.Since(p.tailSeenAt) > tailAgeMax {
			_, failure = p.refreshTail(ctx)
		}
		if failure == nil {
			failure = p.runSession(ctx, retries)
		}
		if failure != nil && failure.Code == errWriterForgotten {
			isRefreshed, err := p.refreshTail(ctx)
			failure.Retryable = isRefreshed
			failure = cmp.Or(err, failure)
		}
		if failure != nil && retries.backOff(ctx, failure) {
			failure = nil
		}
	}
	if ctx.Err() != nil {
		failure = localError(ErrClosed, "the producer was closed before the record was acknowledged")
	}
	client := p.stream.route.client
	if count, err := p.stop(failure); count > 0 {
		client.config.Logger.Warn("producer has stopped with unacknowledged records",
			"records", count, "stream", p.stream.name, "error", err.Error())
	}
	// Close waits for this, so the warning precedes the end of the program.
	close(p.stopped)
	client.producers.remove(p)
}

func (p *Producer) awaitBatch(ctx context.Context) bool {
	for ctx.Err() == nil {
		p.mutex.Lock()
		hasBatch := len(p.batches) > 0
		p.mutex.Unlock()
		if hasBatch {
			return true
		}
		select {
		case <-p.wake:
		case <-ctx.Done():
		}
	}
	return false
}

// refreshTail gives all batches a current tail, so that the server accepts them even if it has forgotten writers. It
// does nothing and returns false if a batch may be stored already.
func (p *Producer) refreshTail(ctx context.Context) (bool, *Error) {
	p.mutex.Lock()
	mayBeStored := p.batches[0].mayBeStored
	p.mutex.Unlock()
	if mayBeStored {
		return false, nil
	}
	location, err := p.stream.locate(ctx, millracepb.Intent_INTENT_UNSPECIFIED)
	if err != nil {
		return false, err
	}
	if location.StreamId != p.streamID {
		return false, localError(ErrStreamNotFound, "stream %s was deleted", p.stream.name)
	}
	p.mutex.Lock()
	defer p.mutex.Unlock()
	p.knownTail, p.tailSeenAt = location.Tail.GetSeqNum(), time.Now()
	for _, each := range p.batches {
		if each.writer != nil {
			each.writer.KnownTail = p.knownTail
		}
	}
	return true, nil
}

// stop fails the unacknowledged records. It returns their number, and the error of the first.
func (p *Producer) stop(failure *Error) (recordsCount int, err *Error) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	retry := p.newSafeRetry()
	for _, each := range p.batches {
		isRuledOut := failure.rulesOutEarlierAttempts(p.batches[0].matchSeqNum)
		each.err = failure.afterAttempts(each.isUnanswered || each.mayBeStored && !isRuledOut)
		if !each.err.NoEffect {
			each.err.retry = retry
		}
		recordsCount += each.recordsCount
		each.finish()
	}
	if len(p.batches) > 0 {
		p.err = p.batches[0].err
	}
	p.batches, p.isClosing = nil, true
	return recordsCount, p.err
}

// newSafeRetry returns a retry of all unacknowledged batches, which sends one at a time. The caller holds the mutex.
func (p *Producer) newSafeRetry() *safeRetry {
	var requests []encodedAppend
	for _, each := range p.batches {
		if each.writer == nil {
			p.number(each)
		}
		each.writer.Unacknowledged = 0
		requests = append(requests, encodedAppend{each.records, &millracepb.AppendRequest{
			Basin: p.stream.basin, Stream: p.stream.name, StreamId: p.streamID,
			Writer: each.writer, MatchSeqNum: each.matchSeqNum, FencingToken: p.options.FencingToken,
			Epoch: p.options.Epoch,
		}})
	}
	return newSafeRetry(p.stream, requests...)
}
