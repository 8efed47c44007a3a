package millrace

import (
	"context"
	"fmt"

	"google.golang.org/grpc/connectivity"
)

// What the client can wait for. The address of a node follows each text.
const (
	awaitedAck        = "the acknowledgement of an append from"
	awaitedConnection = "a connection to"
	awaitedRoom       = "room behind its earlier requests to"
	awaitedRetry      = "its next attempt after this error from"
	awaitedEvents     = "events from"
)

// awaitedFor returns what an attempt of this operation waits for.
func awaitedFor(operation string, conn *connection) string {
	if state := conn.GetState(); state == connectivity.Idle || state == connectivity.Connecting {
		return awaitedConnection
	}
	switch operation {
	case operationAppend:
		return awaitedAck
	case operationLocate:
		return "the location of a stream from"
	case "Read", "ReadSession":
		return "records from"
	case "Subscribe":
		return awaitedEvents
	}
	return "the response to " + operation + " from"
}

// isClientTimeout reports whether the client or the caller's deadline has ended the wait.
func (e *Error) isClientTimeout() bool { return e.Code == ErrTimeout && e.Detail == nil }

// nameWait adds to the message what the client was waiting for, and from which node.
func (e *Error) nameWait(awaited, address string) {
	e.Message = fmt.Sprintf("%s; the client was waiting for %s %s", e.Message, awaited, address)
}

// waitError describes the end of a context outside an attempt, such as during the wait for a session's progress.
func (r *route) waitError(ctx context.Context, noEffect bool, awaited string) *Error {
	failure := contextError(ctx.Err(), noEffect)
	if failure.isClientTimeout() {
		failure.nameWait(awaited, r.currentAddress())
	}
	return failure
}

// currentAddress returns the address of the route's latest call, or else that of its next one.
func (r *route) currentAddress() string {
	latest := r.latestNode.Load()
	if latest == nil {
		latest, _ = r.pick()
	}
	return latest.address
}
