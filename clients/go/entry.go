package millrace

import (
	"context"
	"sync"
	"time"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
)

const (
	// A larger batch gains little from coalescing, and would delay the entries behind it. It gets a unary call.
	coalescedBytesMax = 64 << 10
	// This covers the ID, tags and lengths of an entry, and the frame of its message.
	entryOverheadBytes = 32
)

// The numbers of the fields of AppendManyRequest and AppendManyEntry.
const (
	entriesField = 1

	entryIDField     = 1
	entryAppendField = 2
	entryLocateField = 3
	entryKeyField    = 4
)

// An entry is one attempt to append to a stream or to locate it, within a [sharedCall].
type entry struct {
	operation protowire.Number
	// Together, these are the encoded request. The call does not read them once the entry has its outcome.
	records, rest []byte
	encryptionKey string

	permit permit
	call   *sharedCall
	id     int
	// The size of the entries that were waiting in the call when this one joined it.
	bytesAhead int
	timeout    time.Duration
	watchdog   watchdog
	// Gets a value once result or failure is set.
	done    chan struct{}
	result  entryResult
	failure *Error
}

// Entries are reused with their timers and channels.
var freeEntries = sync.Pool{New: func() any {
	e := &entry{done: make(chan struct{}, 1)}
	e.watchdog.onExpiry = func() { e.call.expire(e, e.timeout) }
	e.watchdog.isExtended = func() bool { return e.permit.isBacklogMoving() }
	return e
}}

// newEntry rejects a request that the server could not decode, because that would fail the other entries of its call.
func newEntry(operation protowire.Number, request proto.Message, records []byte, key string) (*entry, *Error) {
	e := freeEntries.Get().(*entry)
	rest, err := proto.MarshalOptions{}.MarshalAppend(e.rest[:0], request)
	switch {
	case err != nil:
		return nil, localError(ErrInvalid, "cannot encode the request: %v", err)
	case len(rest)+len(key) > coalescedBytesMax:
		return nil, localError(ErrInvalid, "a name, the fencing token or the encryption key is too long")
	}
	if failure := (secrets{encryptionKey: key}).check(); failure != nil {
		return nil, failure
	}
	e.operation = operation
	e.records = records
	e.rest = rest
	e.encryptionKey = key
	return e, nil
}

// wait returns once the entry has its outcome. Neither the call nor the watchdog uses it afterwards.
func (e *entry) wait(ctx context.Context, timeout time.Duration) {
	e.timeout = timeout
	e.watchdog.conn = e.call.attempt.conn
	e.watchdog.start(timeout, transfer{bytes: e.bytesAhead + e.size()})
	defer e.watchdog.stop()
	select {
	case <-e.done:
	case <-ctx.Done():
		e.call.abandon(e, contextError(ctx.Err(), false))
		<-e.done
	}
}

func (e *entry) release() {
	e.result = entryResult{}
	e.failure = nil
	freeEntries.Put(e)
}

// size returns an upper bound of the bytes that the entry adds to its call.
func (e *entry) size() int {
	return entryOverheadBytes + len(e.records) + len(e.rest) + len(e.encryptionKey)
}

// encode adds the entry to the encoding of an AppendManyRequest.
func (e *entry) encode(out []byte) []byte {
	requestSize := len(e.records) + len(e.rest)
	size := 1 + protowire.SizeVarint(uint64(e.id)) + fieldSize(requestSize) + fieldSize(len(e.encryptionKey))
	out = encodeLength(out, entriesField, size)
	out = protowire.AppendTag(out, entryIDField, protowire.VarintType)
	out = protowire.AppendVarint(out, uint64(e.id))
	out = append(encodeLength(out, e.operation, requestSize), e.records...)
	out = append(out, e.rest...)
	return append(encodeLength(out, entryKeyField, len(e.encryptionKey)), e.encryptionKey...)
}

// isAnsweredBy reports whether a result is a success of the entry's operation.
func (e *entry) isAnsweredBy(result entryResult) bool {
	if e.operation == entryLocateField {
		return result.location != nil
	}
	return result.hasAck
}
