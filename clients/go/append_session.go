package millrace

import (
	"context"
	"io"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"millrace.example/clients/go/millracepb"
)

const (
	// The server remembers this many batches of a writer.
	batchesInFlightMax = 64
	// With this many batches in flight, the next one waits until it is full.
	partialBatchesInFlightMax = 8
)

// An appendSession is one call of AppendSession by a producer. The producer's mutex guards the fields after call.
type appendSession struct {
	*Producer
	attempt *attempt
	call    grpc.ClientStream

	timeout time.Duration
	// The number of the producer's batches that this session has sent.
	inFlight int
	hasSent  bool
	// True if the session ends once its batches are acknowledged, to move to the leader or its worker.
	isLeaving bool
	// One for each batch in flight, if there is a hook. The first one includes the start of the session.
	observations []*observation
}

// runSession sends batches to one node. It returns nil if the session ended with no batch in flight.
func (p *Producer) runSession(ctx context.Context, retries *retrier) *Error {
	a, failure := p.stream.route.begin(ctx, retries.mayLeave())
	if failure != nil {
		return failure
	}
	defer a.close()
	s := &appendSession{Producer: p, attempt: a, timeout: retries.attemptTimeout()}
	a.operation = operationAppend
	s.observeBatch()
	a.watchdog.start(s.timeout, transfer{})
	call, err := millracepb.NewRecordServiceClient(a.conn).AppendSession(a.ctx)
	if err != nil {
		return s.failed(err, false)
	}
	s.call = call
	senderDone := make(chan struct{})
	go func() {
		defer close(senderDone)
		s.sendBatches()
	}()
	acks, err := s.receiveAcks(retries)
	err = a.explain(err)
	a.cancel(nil)
	<-senderDone
	if acks > 0 && s.inFlight == 0 && (err == io.EOF || status.Code(err) == codes.Canceled) {
		return nil
	}
	failure = s.failed(err, s.inFlight > 0)
	if acks > 0 && s.inFlight == 0 {
		// No record is affected. If the cause lasts, it fails the next session.
		return nil
	}
	p.mutex.Lock()
	defer p.mutex.Unlock()
	for _, each := range p.batches[:s.inFlight] {
		each.mayBeStored = each.mayBeStored || !failure.NoEffect
		each.isUnanswered = each.isUnanswered || isAbandoned(failure.cause)
	}
	return failure
}

// observeBatch starts the observation of the next batch. The caller holds the mutex, unless the sender has not started.
func (s *appendSession) observeBatch() {
	observed := s.stream.route.client.observe(s.attempt.parent, operationAppend, s.stream.basin, s.stream.name, false)
	if observed != nil {
		s.observations = append(s.observations, observed)
	}
}

// reportOldest reports the success of the oldest batch in flight.
func (s *appendSession) reportOldest() {
	if s.stream.route.client.config.OnAttempt == nil {
		return
	}
	var oldest *observation
	s.mutex.Lock()
	if s.inFlight > 0 {
		oldest = s.observations[0]
		s.observations = s.observations[1:]
	}
	s.mutex.Unlock()
	oldest.end(s.attempt.node.address, nil)
}

// failed describes the failure of the session, and reports it for each batch in flight. The sender must not be running.
func (s *appendSession) failed(err error, wasSent bool) *Error {
	failure := s.attempt.failed(err, wasSent)
	for _, observed := range s.observations {
		observed.end(s.attempt.node.address, failure)
	}
	return failure
}

func (s *appendSession) sendBatches() {
	for s.attempt.ctx.Err() == nil {
		request, isLeaving := s.nextRequest()
		switch {
		case isLeaving:
			s.call.CloseSend()
			return
		case request == nil:
			select {
			case <-s.wake:
			case <-s.attempt.ctx.Done():
			}
		case s.call.SendMsg(request) != nil:
			// The receiver gets the reason.
			return
		}
	}
}

// nextRequest returns the next batch, or nil if none may be sent now.
func (s *appendSession) nextRequest() (request *encodedAppend, isLeaving bool) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if s.isLeaving || s.inFlight == min(len(s.batches), batchesInFlightMax) {
		return nil, s.isLeaving
	}
	if s.hasSent && s.inFlight == 0 && time.Since(s.tailSeenAt) > tailAgeMax {
		// The next session starts with a current tail.
		s.attempt.cancel(nil)
		return nil, false
	}
	next := s.batches[s.inFlight]
	if next.writer == nil && !s.seal(next) {
		return nil, false
	}
	next.writer.Unacknowledged = uint32(s.inFlight)
	rest := &millracepb.AppendRequest{
		Writer: next.writer, MatchSeqNum: next.matchSeqNum, FencingToken: s.options.FencingToken, Epoch: s.options.Epoch,
	}
	if s.hasSent {
		s.observeBatch()
	} else {
		rest.Basin, rest.Stream, rest.StreamId = s.stream.basin, s.stream.name, s.streamID
	}
	if s.inFlight == 0 {
		s.startWatchdog()
	}
	s.inFlight++
	s.hasSent = true
	return &encodedAppend{next.records, rest}, false
}

// startWatchdog begins the wait for the oldest batch, or for the end of the session. The caller holds the mutex.
func (s *appendSession) startWatchdog() {
	var upload transfer
	if len(s.batches) > 0 {
		upload.bytes = len(s.batches[0].records.data)
	}
	s.attempt.watchdog.start(s.timeout, upload)
}

// seal numbers a batch for its first attempt. It returns false if the batch has to wait.
func (s *appendSession) seal(next *batch) bool {
	if next == s.lastBatch() && s.inFlight >= partialBatchesInFlightMax {
		return false
	}
	if s.writer.isExhausted() && s.inFlight > 0 {
		return false
	}
	s.number(next)
	return true
}

// receiveAcks returns the number of acknowledgements, and the error that ended the call.
func (s *appendSession) receiveAcks(retries *retrier) (int, error) {
	for acks := 0; ; acks++ {
		var response millracepb.AppendResponse
		if err := s.call.RecvMsg(&response); err != nil {
			return acks, err
		}
		s.reportOldest()
		s.attempt.recordProgress(retries)
		s.attempt.recordLeader(response.Leader)
		canMoveToWorker := s.attempt.recordWorker(hintedWorker(response.WorkerHint))
		shouldLeave := canMoveToWorker || response.Leader != "" && s.attempt.canMoveToLeader()
		if !s.acknowledge(&response, shouldLeave) {
			return acks, status.Error(codes.DataLoss, "the server acknowledged a batch that was not sent")
		}
	}
}

func (s *appendSession) acknowledge(response *millracepb.AppendResponse, shouldLeave bool) bool {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if s.inFlight == 0 {
		return false
	}
	oldest := s.batches[0]
	s.batches[0], s.batches = nil, s.batches[1:]
	s.inFlight--
	s.bufferBytes -= oldest.meteredBytes
	s.knownTail, s.tailSeenAt = max(s.knownTail, response.Tail.GetSeqNum()), time.Now()
	s.isLeaving = s.isLeaving || shouldLeave
	s.timeout = attemptTimeoutMin
	oldest.startSeqNum = response.Start.GetSeqNum()
	oldest.finish()
	if s.inFlight > 0 || s.isLeaving {
		s.startWatchdog()
	} else {
		s.attempt.watchdog.stop()
	}
	if len(s.batches) > s.inFlight || s.isLeaving {
		s.wakeSender()
	}
	return true
}
