package millrace

import (
	"errors"
	"math/bits"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc/mem"
)

// The capacities of reused buffers are powers of two with these exponents. gRPC does not report when it has finished
// with a smaller buffer, and the largest holds any batch.
const (
	capacityBitsMin = 11
	capacityBitsMax = 22
)

// The unused buffers of each capacity. The garbage collector frees those that stay unused.
var freeBuffers [capacityBitsMax + 1]sync.Pool

var errReleased = errors.New("the batch was sent again after its call had ended")

// A recordBuffer holds the encoded records of one batch or of one coalesced message, in memory that is reused.
//
// gRPC can still be writing an attempt after the attempt was abandoned and its retry acknowledged. The memory is
// therefore reference-counted: the owner has one reference, and gRPC has one for each attempt.
type recordBuffer struct {
	// It does not change after the first call of share.
	data       []byte
	references atomic.Int32
}

// newRecordBuffer returns an empty buffer with room for this many bytes. The caller must release it.
func newRecordBuffer(capacity int) *recordBuffer {
	b := &recordBuffer{data: allocate(capacity)}
	b.references.Store(1)
	return b
}

// encodeBatch returns a buffer with these records. The caller must release it.
func encodeBatch(records []Record) *recordBuffer {
	size := 0
	for _, record := range records {
		size += fieldSize(recordSize(record))
	}
	b := newRecordBuffer(size)
	for _, record := range records {
		b.add(record)
	}
	return b
}

func (b *recordBuffer) add(record Record) {
	if needed := len(b.data) + fieldSize(recordSize(record)); needed > cap(b.data) {
		grown := append(allocate(max(needed, 2*cap(b.data))), b.data...)
		recycle(b.data)
		b.data = grown
	}
	b.data = encodeRecord(b.data, record)
}

// share returns the bytes for one attempt. They are not reused until gRPC frees the result.
func (b *recordBuffer) share() (mem.Buffer, error) {
	for {
		references := b.references.Load()
		if references == 0 {
			return nil, errReleased
		}
		if b.references.CompareAndSwap(references, references+1) {
			return mem.NewBuffer(&b.data, releaser{owner: b}), nil
		}
	}
}

// retain adds a reference. The caller must have one already.
func (b *recordBuffer) retain() { b.references.Add(1) }

func (b *recordBuffer) release() {
	if b.references.Add(-1) == 0 {
		recycle(b.data)
	}
}

// A releaser receives gRPC's reference, which gRPC returns as if to a pool.
type releaser struct {
	mem.NopBufferPool
	owner *recordBuffer
}

func (r releaser) Put(*[]byte) { r.owner.release() }

// allocate returns an empty slice with at least this capacity.
func allocate(capacity int) []byte {
	class, isReused := sizeClass(capacity)
	if !isReused {
		return make([]byte, 0, capacity)
	}
	if free, ok := freeBuffers[class].Get().(*[]byte); ok {
		return *free
	}
	return make([]byte, 0, 1<<class)
}

// recycle takes back a slice that allocate has returned.
func recycle(data []byte) {
	if class, isReused := sizeClass(cap(data)); isReused {
		empty := data[:0]
		freeBuffers[class].Put(&empty)
	}
}

func sizeClass(capacity int) (class int, isReused bool) {
	class = bits.Len(uint(max(capacity, 1) - 1))
	return class, capacityBitsMin <= class && class <= capacityBitsMax
}
