package millrace

import (
	"context"
	"time"
)

// The operations that are not named after the method of their call.
const (
	operationAppend = "Append"
	operationLocate = "Locate"
)

// An Attempt describes one request to one node. [Config.OnAttempt] gets it when the request has ended. Later versions
// may add fields.
//
// Each batch is an attempt, also in a shared call or in the session of a producer. The attempt of a reader or a
// subscription ends with the first response of its session.
type Attempt struct {
	// Operation is the name of a method of the gRPC API, such as "Append", "Locate", "ReadSession" or "Commit".
	Operation string
	// Basin and Stream name the stream of an append, a locate or a read. Other operations may leave both empty.
	Basin, Stream string
	// Node is the address to which the attempt went, as HOST:PORT. It is empty if the attempt ended in the queue.
	Node string
	// Start is the time at which the attempt began.
	Start time.Time
	// Duration is the time from Start to the result.
	Duration time.Duration
	// QueueTime is the part of Duration for which an append or a locate waited for room among the client's entries.
	QueueTime time.Duration
	// Err is nil after a success. Its outcome is that of this attempt alone.
	Err *Error
}

// An observation is an attempt in progress. Without a hook it is nil, and its methods do nothing.
type observation struct {
	hook       func(context.Context, Attempt)
	ctx        context.Context
	attempt    Attempt
	isReadOnly bool
}

// observe starts an observation. The failures of a read-only operation are reported as having no effect.
func (c *Client) observe(ctx context.Context, operation, basin, stream string, isReadOnly bool) *observation {
	if c.config.OnAttempt == nil {
		return nil
	}
	attempt := Attempt{Operation: operation, Basin: basin, Stream: stream, Start: time.Now()}
	return &observation{hook: c.config.OnAttempt, ctx: ctx, attempt: attempt, isReadOnly: isReadOnly}
}

// leaveQueue records that an entry has stopped waiting for room.
func (o *observation) leaveQueue() {
	if o != nil {
		o.attempt.QueueTime = time.Since(o.attempt.Start)
	}
}

// end calls the hook, so the caller must hold no lock.
func (o *observation) end(address string, failure *Error) {
	if o == nil {
		return
	}
	o.attempt.Node = address
	o.attempt.Duration = time.Since(o.attempt.Start)
	if failure != nil {
		o.attempt.Err = failure.afterAttempts(!failure.NoEffect && !o.isReadOnly)
	}
	o.hook(o.ctx, o.attempt)
}
