package millrace

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"millrace.example/clients/go/millracepb"
)

var (
	// ErrNoEffect matches the errors of calls that changed nothing, and never will.
	ErrNoEffect = errors.New("the request had no effect")
	// ErrOutcomeUnknown matches the errors of calls that may have taken effect, or may still do so. For an append,
	// use [Error.Retry].
	ErrOutcomeUnknown = errors.New("the outcome of the request is unknown")
)

// A Code names the cause of an [Error]. Use it as the target of [errors.Is]. The server has more than those below.
type Code string

// Error returns the code.
func (c Code) Error() string { return string(c) }

// The codes that programs most often handle.
const (
	// ErrAlreadyExists means that the name is taken.
	ErrAlreadyExists Code = "resource_already_exists"
	// ErrBasinNotFound means that the basin does not exist.
	ErrBasinNotFound Code = "basin_not_found"
	// ErrStreamNotFound means that the stream does not exist, or was deleted while it was in use.
	ErrStreamNotFound Code = "stream_not_found"
	// ErrConsumerNotFound means that the consumer does not exist.
	ErrConsumerNotFound Code = "consumer_not_found"
	// ErrPermissionDenied means that the credentials do not permit the call.
	ErrPermissionDenied Code = "permission_denied"
	// ErrInvalid means that the request violates a rule, which the message names.
	ErrInvalid Code = "invalid"
	// ErrFencingTokenMismatch means that the stream has another fencing token.
	ErrFencingTokenMismatch Code = "fencing_token_mismatch"
	// ErrSeqNumMismatch means that the stream's next sequence number is not the expected one.
	ErrSeqNumMismatch Code = "seq_num_mismatch"
	// ErrEpochMismatch means that the stream has a higher epoch, or for [Stream.ClearEpoch] another one. The error's
	// Detail has it.
	ErrEpochMismatch Code = "epoch_mismatch"
	// ErrIdempotencyKeyConflict means that the stream has stored other records with this idempotency key.
	ErrIdempotencyKeyConflict Code = "idempotency_key_conflict"
	// ErrLeaseHeld means that another process holds the lease, or that an append lacks the lease's fencing token.
	ErrLeaseHeld Code = "lease_held"
	// ErrLeaseLost means that the lease has expired or has a new holder.
	ErrLeaseLost Code = "lease_lost"
	// ErrRecordsRemoved means that the next records of a reader were trimmed, have expired or are marked as lost.
	ErrRecordsRemoved Code = "records_removed"
	// ErrSeekConflict means that another seek came first, or that the position is not the expected one.
	ErrSeekConflict Code = "seek_conflict"
	// The server did not issue the member ID for this consumer and principal.
	errMemberNotFound Code = "member_not_found"
	// The session of a member has ended.
	errSessionExpired Code = "session_expired"
	// ErrSubscriptionLost means that an unnamed subscription cannot continue without skipping records.
	ErrSubscriptionLost Code = "subscription_lost"
	// ErrConnect means that the client could not establish a connection.
	ErrConnect Code = "connect"
	// ErrCertificate means that the client does not trust the server's certificate.
	ErrCertificate Code = "certificate"
	// ErrTransport means that the connection failed, or that a proxy returned an error.
	ErrTransport Code = "transport"
	// ErrTimeout means that the server did not respond in time, or that the context's deadline passed.
	ErrTimeout Code = "timeout"
	// ErrAborted means that the context was cancelled.
	ErrAborted Code = "aborted"
	// ErrInvalidResponse means that a response violates the protocol.
	ErrInvalidResponse Code = "invalid_response"
	// ErrNoResponse is not the code of any error. With [errors.Is], it matches [ErrConnect], [ErrCertificate],
	// [ErrTransport], [ErrTimeout], [ErrAborted] and [ErrRequestTooLarge].
	ErrNoResponse Code = "no_response"
	// ErrClosed means that the client, producer or subscription was closed.
	ErrClosed Code = "closed"
	// ErrTokenSource means that [Config.TokenSource] has failed.
	ErrTokenSource Code = "token_source"
	// ErrSignedOut means that there will be no token. [Config.TokenSource] returns it to end the retries of a call.
	ErrSignedOut Code = "signed_out"
	// ErrRequestTooLarge means that a proxy has rejected the request with the HTTP status 413.
	ErrRequestTooLarge Code = "request_too_large"

	errAuthn           Code = "authn"
	errDeletionPending Code = "stream_deletion_pending"
	errDraining        Code = "server_draining"
	errNotImplemented  Code = "not_implemented"
	errRateLimited     Code = "rate_limited"
	errUnavailable     Code = "unavailable"
	errUnwritten       Code = "unwritten"
	errWriterConflict  Code = "writer_conflict"
	errWriterForgotten Code = "outcome_unknown"
)

// An Error is the failure of a call, after all retries.
type Error struct {
	// Code is the cause of the last attempt's failure.
	Code Code
	// Message describes the failure for people.
	Message string
	// NoEffect is true if no attempt changed anything, or ever will.
	NoEffect bool
	// Retryable is true if the cause is temporary.
	Retryable bool
	// Detail has the state that caused the error, such as the stream's fencing token or epoch. It is nil if the server
	// did not send the error, and its getters then return zero values.
	Detail *millracepb.ErrorDetail

	cause error
	retry *safeRetry
	// The address to which the last attempt went, if any.
	node string
}

// Error returns the code, the message and, if it is unknown, the outcome.
func (e *Error) Error() string {
	if e.NoEffect {
		return fmt.Sprintf("millrace: %s: %s", e.Code, e.Message)
	}
	return fmt.Sprintf("millrace: %s: %s (the request may have taken effect)", e.Code, e.Message)
}

// Is reports whether target is the error's code or its outcome.
func (e *Error) Is(target error) bool {
	if target == ErrNoResponse && e.lacksResponse() {
		return true
	}
	if e.NoEffect {
		return target == e.Code || target == ErrNoEffect
	}
	return target == e.Code || target == ErrOutcomeUnknown
}

// Unwrap returns the gRPC status or the context's error, if there is one.
func (e *Error) Unwrap() error { return e.cause }

// attemptError describes the failure of one attempt. If the request was never sent, it had no effect.
func attemptError(err error, wasSent bool) *Error {
	grpcStatus := status.Convert(err)
	result := &Error{Code: ErrTransport, Message: grpcStatus.Message(), NoEffect: !wasSent, cause: err}
	if isAbandoned(err) || err == errQueueExpired {
		result.Code = ErrTimeout
	} else if !wasSent {
		result.Code = ErrConnect
	}
	for _, detail := range grpcStatus.Details() {
		if detail, ok := detail.(*millracepb.ErrorDetail); ok {
			result.Code, result.Retryable, result.Detail = Code(detail.Code), detail.Retryable, detail
			result.NoEffect = detail.NoEffect
			return result
		}
	}
	switch grpcStatus.Code() {
	case codes.Unavailable, codes.DeadlineExceeded, codes.Canceled, codes.Internal, codes.Unknown,
		codes.ResourceExhausted:
		result.Retryable = true
	}
	// gRPC has the HTTP status only in its message. The error stays retryable, because a proxy limits the bytes of a
	// whole session, and the next session may have fewer.
	if strings.Contains(result.Message, "HTTP status code received from server: 413") {
		result.Code = ErrRequestTooLarge
		result.Message = "a proxy has rejected the request as too large (status 413); " +
			"remove its limit on request bodies, in nginx with `client_max_body_size 0`"
	}
	return result
}

// entryError describes the failure of an entry like that of the corresponding unary call.
func entryError(failure *millracepb.EntryError) *Error {
	if failure.GetDetail() != nil {
		detailed, err := status.New(codes.Code(failure.Status), failure.Message).WithDetails(failure.Detail)
		if err == nil {
			return attemptError(detailed.Err(), true)
		}
	}
	return attemptError(status.Error(codes.DataLoss, "the server sent an invalid result"), true)
}

// afterAttempts returns the error of a call, given whether any attempt, including the last, may have taken effect.
func (e *Error) afterAttempts(mayHaveEffect bool) *Error {
	result := *e
	result.NoEffect = !mayHaveEffect
	result.retry = nil
	return &result
}

// rulesOutEarlierAttempts reports whether the failure of an idempotent append shows that no attempt of it is stored.
// The server looks for a stored attempt before it checks the conditions. A delayed attempt can still succeed if the
// stream has not reached the expected sequence number.
func (e *Error) rulesOutEarlierAttempts(matchSeqNum *uint64) bool {
	switch e.Code {
	case ErrFencingTokenMismatch, ErrEpochMismatch, ErrIdempotencyKeyConflict:
		return true
	}
	return e.Code == ErrSeqNumMismatch && matchSeqNum != nil && e.Detail.GetNextSeqNum() > *matchSeqNum
}

// lacksResponse reports whether the attempt has ended without a response of the server.
func (e *Error) lacksResponse() bool {
	switch e.Code {
	case ErrConnect, ErrCertificate, ErrTransport, ErrTimeout, ErrAborted, ErrRequestTooLarge:
		return true
	}
	return false
}

// dependsOnNode reports whether another node might not fail in this way.
func (e *Error) dependsOnNode() bool { return e.Retryable && e.Code != errRateLimited }

// suggestsStaleCache reports whether an append could succeed with the current ID and tail, and another writer.
func (e *Error) suggestsStaleCache() bool {
	switch e.Code {
	case ErrStreamNotFound, errDeletionPending, errWriterForgotten, errWriterConflict:
		return true
	}
	return false
}

func localError(code Code, format string, arguments ...any) *Error {
	return &Error{Code: code, Message: fmt.Sprintf(format, arguments...), NoEffect: true}
}

func contextError(err error, noEffect bool) *Error {
	code := ErrAborted
	if errors.Is(err, context.DeadlineExceeded) {
		code = ErrTimeout
	}
	return &Error{Code: code, Message: err.Error(), NoEffect: noEffect, cause: err}
}
