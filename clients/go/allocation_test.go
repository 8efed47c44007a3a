// The race detector makes sync.Pool drop buffers at random, so allocations are measured only without it.

//go:build !race

package millrace

import (
	"runtime"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"

	"millrace.example/clients/go/millracepb"
)

// A discardingCodec decodes no batch, so that a server in the same process allocates little.
type discardingCodec struct{ codec }

func (c discardingCodec) Unmarshal(data mem.BufferSlice, message any) error {
	if _, isBatch := message.(*millracepb.AppendRequest); isBatch {
		return nil
	}
	return c.codec.Unmarshal(data, message)
}

func TestBulkAppendsReuseTheirBuffers(t *testing.T) {
	// Without reuse, the ratio exceeds 1.
	const allocatedPerByteMax = 0.5
	const recordBytes, batchRecords, batchesCount = 1 << 10, 500, 200
	stream := (&scriptedServer{options: []grpc.ServerOption{grpc.ForceServerCodecV2(discardingCodec{})}}).stream(t)
	producer, err := stream.NewProducer(t.Context(), ProducerOptions{BufferBytes: 4 << 20})
	must(t, err)
	records := make([]Record, batchRecords)
	for index := range records {
		records[index] = filledRecord(1, recordBytes)
	}
	for kind, send := range map[string]func() error{
		"unary": func() error {
			_, err := stream.Append(t.Context(), records...)
			return err
		},
		"producer": func() (err error) {
			for _, record := range records {
				_, err = producer.Send(t.Context(), record)
			}
			return err
		},
	} {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		for range batchesCount {
			must(t, send())
		}
		must(t, producer.Flush(t.Context()))
		runtime.ReadMemStats(&after)
		ratio := float64(after.TotalAlloc-before.TotalAlloc) / (recordBytes * batchRecords * batchesCount)
		t.Logf("%s allocated %.2f bytes for each byte", kind, ratio)
		if ratio > allocatedPerByteMax {
			t.Fail()
		}
	}
	must(t, producer.Close(t.Context()))
}
