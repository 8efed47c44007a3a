package millrace

import (
	"context"
	"unique"

	"google.golang.org/grpc/metadata"

	"millrace.example/clients/go/millracepb"
)

// An append locates its stream again at most this often.
const relocationsMax = 8

// A pendingAppend makes the attempts of one batch outside a session.
type pendingAppend struct {
	stream  *Stream
	request encodedAppend
	route   *route
	retries retrier
	// The source of the request's stream ID and writer. It is nil until the request has them, and in a [safeRetry].
	known       *knownStream
	relocations int
	// A trim would delete the records of a newer stream, so it locates once, without the cache, and keeps that ID.
	hasTrim bool
	// The node that the next attempt avoids, if any.
	failedNode *node
	// True if an attempt may have been stored. The request must then stay as it is.
	mayBeStored bool
	// True if an attempt was abandoned without a response. A frozen node may still store it.
	isUnanswered bool
}

func (s *Stream) newAppend(request encodedAppend) pendingAppend {
	retries := s.route.client.newRetrier(attemptTimeoutMin)
	return pendingAppend{stream: s, request: request, route: s.route, retries: *retries}
}

// run returns the acknowledgement, or an error with the outcome of all attempts.
func (p *pendingAppend) run(ctx context.Context) (Ack, *Error) {
	for {
		ack, failure := p.attempt(ctx)
		if failure == nil {
			p.retries.recordProgress()
			return ack, nil
		}
		p.mayBeStored = p.mayBeStored || !failure.NoEffect
		p.isUnanswered = p.isUnanswered || isAbandoned(failure.cause) && !failure.NoEffect
		if failure.rulesOutEarlierAttempts(p.request.rest.MatchSeqNum) {
			p.mayBeStored = p.isUnanswered
		}
		mayRelocate := p.known != nil && !p.mayBeStored && !p.hasTrim
		if mayRelocate && failure.suggestsStaleCache() && p.relocations < relocationsMax {
			p.known = nil
			p.relocations++
		} else if failure.cause == errQueueExpired || !p.retries.backOff(ctx, failure) {
			return Ack{}, finalError(ctx, failure, p.mayBeStored)
		}
	}
}

func (p *pendingAppend) attempt(ctx context.Context) (Ack, *Error) {
	if ctx.Err() != nil {
		return Ack{}, p.route.waitError(ctx, true, "the start of an attempt at")
	}
	if p.request.rest.IdempotencyKey != "" || p.request.rest.Epoch != 0 {
		if failure := p.route.client.features.require(ctx, p.route, &p.retries); failure != nil {
			return Ack{}, failure
		}
	}
	current, failure := p.stream.route.secrets(ctx)
	if failure != nil {
		return Ack{}, failure
	}
	if !p.mayBeStored && (p.known == nil || !p.hasTrim && p.known.secrets.Value() != current) {
		if p.known, failure = p.findStream(ctx, current); failure != nil {
			// The stream may have been created, but the records were not sent.
			return Ack{}, failure.afterAttempts(false)
		}
		p.route = p.known.route
		p.request.rest.StreamId = p.known.id
		p.request.rest.Writer = p.known.takeWriter()
	}
	if len(p.request.records.data) > coalescedBytesMax {
		return p.sendAlone(ctx, current)
	}
	e, failure := newEntry(ctx, entryAppendField, p.request.rest, p.request.records.data, current.encryptionKey)
	if failure != nil {
		return Ack{}, failure
	}
	e.traceparent = p.route.client.traceparent(ctx)
	result, failure := p.exchange(ctx, current.token, e)
	return result.ack, failure
}

// findStream tries the handle, the client's cache and the server, in this order.
func (p *pendingAppend) findStream(ctx context.Context, current secrets) (known *knownStream, failure *Error) {
	isUsable := func(known *knownStream) bool {
		return !p.hasTrim && p.relocations == 0 && known != nil && known.secrets.Value() == current && known.isCurrent()
	}
	if known = p.stream.known.Load(); isUsable(known) {
		return known, nil
	}
	key := streamKey{unique.Make(current), p.stream.basin, p.stream.name}
	if known = p.route.client.streams.get(key); !isUsable(known) {
		known, failure = p.locate(ctx, key)
	}
	p.stream.known.Store(known)
	return known, failure
}

func (p *pendingAppend) locate(ctx context.Context, key streamKey) (*knownStream, *Error) {
	request := &millracepb.LocateRequest{Basin: key.basin, Stream: key.name, Intent: millracepb.Intent_INTENT_APPEND}
	e, failure := newEntry(ctx, entryLocateField, request, nil, key.secrets.Value().encryptionKey)
	if failure != nil {
		return nil, failure
	}
	result, failure := p.exchange(ctx, key.secrets.Value().token, e)
	if failure != nil {
		return nil, failure
	}
	client := p.route.client
	client.learnNodes(result.location)
	return client.streams.put(client, key, result.location), nil
}

// exchange sends an entry. Its failure may concern only its group, so only this append then avoids the node.
func (p *pendingAppend) exchange(ctx context.Context, token string, e *entry) (entryResult, *Error) {
	isLocate := e.operation == entryLocateField
	observed := p.route.client.observe(ctx, e.operationName(), p.stream.basin, p.stream.name, isLocate)
	admitted, failure := p.admit(ctx, e)
	observed.leaveQueue()
	if failure != nil {
		e.release()
		if failure.isClientTimeout() {
			next, _ := p.route.pick()
			failure.nameWait(awaitedRoom, next.address)
		}
		observed.end("", failure)
		return entryResult{}, failure
	}
	e.permit = admitted
	settings := p.route.settings(secrets{token: token}, p.retries.mayLeave())
	if settings.node == p.failedNode {
		settings.node = p.route.client.nodes.pickOther(p.failedNode)
		settings.isLeader = settings.isLeader && settings.node == p.failedNode
	}
	result, failure := settings.node.multiplexer.exchange(p.route, settings, e, p.retries.attemptTimeout())
	admitted.release(failure)
	observed.end(settings.node.address, failure)
	p.failedNode = nil
	if failure != nil && failure.dependsOnNode() {
		p.failedNode = settings.node
	}
	return result, failure
}

func (p *pendingAppend) admit(ctx context.Context, e *entry) (permit, *Error) {
	admission := p.route.client.admission
	if e.operation == entryLocateField {
		return admission.admitLocate(ctx, p.stream.basin, p.retries.failures.since.IsZero(), p.retries.limit)
	}
	return admission.admit(ctx, p.request.rest.StreamId>>32, p.retries.limit)
}

func (p *pendingAppend) sendAlone(ctx context.Context, current secrets) (Ack, *Error) {
	if value := p.route.client.traceparent(ctx); value != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, traceparentHeader, value)
	}
	a, failure := p.route.beginWith(ctx, current, p.retries.mayLeave())
	if failure != nil {
		return Ack{}, failure
	}
	defer a.close()
	request := p.request
	response := &millracepb.AppendResponse{}
	method := millracepb.RecordService_Append_FullMethodName
	failure = a.invoke(p.retries.attemptTimeout(), method, &request, response)
	return newAck(response), failure
}
