// Package millrace is the Go client of Millrace, a durable stream store.
//
// A [Client] is safe for concurrent use, and a program needs only one. It sends the requests for a stream to the
// stream's leader if it can reach that node, and otherwise to a configured endpoint, which forwards them.
//
//   - [Stream.Append] appends one batch and waits. A [Producer] batches and pipelines records. Both retry after a
//     timeout or failover, and the server stores each record once. Concurrent appends share requests.
//   - [Stream.AppendOnce] stores a batch once for each idempotency key, whichever process sends it.
//   - [Stream.Read] reads or follows one stream, and resumes after a failure.
//   - [Client.Run] calls a handler for the records of a named consumer, and retries the streams that fail.
//     [Client.Consume] delivers them event by event instead.
//   - [Client.Subscribe] follows all streams under a prefix from now on.
//   - [Stream.AcquireLease] elects one writer. With [Conditions.Epoch], one lease guards many streams.
//   - [Client.Streams], [Stream.Configure], [Stream.Delete], [Client.IssueToken] and others manage resources.
//   - [Client.Conn] connects the generated clients in package millracepb, which cover the rest of the API.
//
// # Errors
//
// Every failed call returns an [*Error], which matches exactly one of [ErrNoEffect] and [ErrOutcomeUnknown]. It also
// matches its [Code]:
//
//	switch {
//	case errors.Is(err, millrace.ErrFencingTokenMismatch):
//		// Another writer has taken over.
//	case errors.Is(err, millrace.ErrNoEffect):
//		// Nothing was stored, so the records can be sent again.
//	case errors.Is(err, millrace.ErrOutcomeUnknown):
//		// The records may be stored. Do not append them again, but call Retry on the error.
//	}
package millrace
