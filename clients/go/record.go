package millrace

import (
	"time"

	"millrace.example/clients/go/millracepb"
)

// The limits of one batch. A record's metered size is 8 bytes, 2 more for each header, and the lengths of its headers
// and body.
const (
	MaxBatchRecords = 1000
	MaxBatchBytes   = 1 << 20
)

// A Header is a name and a value. The name is empty only in a command record, such as the one that a lease writes.
type Header struct {
	Name, Value []byte
}

// A Record is one entry of a stream. One that was read can be appended as it is, with its headers and its timestamp.
//
// The records of one response share their memory. Copy the headers and the body to keep a few of them for long.
type Record struct {
	// SeqNum is the position in the stream. Appends ignore it.
	SeqNum uint64
	// Timestamp is in milliseconds since the Unix epoch. If it is 0 in an append, the server uses its own clock.
	Timestamp uint64
	Headers   []Header
	Body      []byte
}

// Time returns the timestamp.
func (r Record) Time() time.Time { return time.UnixMilli(int64(r.Timestamp)) }

// IsCommand reports whether the record sets the stream's fencing token or trims the stream.
func (r Record) IsCommand() bool { return len(r.Headers) == 1 && len(r.Headers[0].Name) == 0 }

func (r Record) meteredBytes() int {
	size := 8 + len(r.Body)
	for _, header := range r.Headers {
		size += 2 + len(header.Name) + len(header.Value)
	}
	return size
}

// checkBatch rejects records that do not fit into one batch, so that they are not sent in vain.
func checkBatch(records []Record) *Error {
	size := 0
	for _, record := range records {
		size += record.meteredBytes()
	}
	if len(records) == 0 || len(records) > MaxBatchRecords || size > MaxBatchBytes {
		return localError(ErrInvalid,
			"the batch has %d records and %d metered bytes, but must have 1 to 1,000 and at most 1 MiB", len(records), size)
	}
	return nil
}

// A Position is a place in a stream.
type Position struct {
	SeqNum uint64
	// Timestamp is in milliseconds since the Unix epoch. For an end or a tail, it is that of the preceding record.
	Timestamp uint64
}

func newPosition(position *millracepb.Position) Position {
	return Position{position.GetSeqNum(), position.GetTimestamp()}
}

// An Ack confirms that a batch is durable.
type Ack struct {
	// Start is the position of the first record, and End is the position after the last.
	Start, End Position
	// Tail is the end of the stream, which is at or after End.
	Tail Position
	// IsRepeat is true if an earlier append with the same idempotency key has stored the batch. That may have been an
	// attempt of the same call, whose response was lost.
	IsRepeat bool
}

func newAck(response *millracepb.AppendResponse) Ack {
	return Ack{
		Start: newPosition(response.Start), End: newPosition(response.End), Tail: newPosition(response.Tail),
		IsRepeat: response.IsRepeat,
	}
}
