package millrace

import (
	"bytes"
	"errors"
	"runtime"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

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

func filledRecord(value byte, size int) Record {
	return Record{Body: bytes.Repeat([]byte{value}, size)}
}

func TestBulkAppendsReuseTheirBuffers(t *testing.T) {
	// Without reuse, the ratio exceeds 1. The race detector makes all pools drop a quarter of their buffers.
	const allocatedPerByteMax = 0.9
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

func TestBufferIsNotReusedWhileAnAbandonedAttemptHasIt(t *testing.T) {
	record := filledRecord(1, 10_000)
	acknowledged := newRecordBuffer(0)
	acknowledged.add(record)
	abandoned, err := acknowledged.share()
	must(t, err)
	acknowledged.release()
	for range 10 {
		newRecordBuffer(0).add(filledRecord(2, 10_000))
	}
	if !bytes.Equal(abandoned.ReadOnlyData(), encodeRecord(nil, record)) {
		t.Error("a later batch has overwritten the attempt")
	}
	abandoned.Free()
	if _, err := acknowledged.share(); !errors.Is(err, errReleased) {
		t.Errorf("got %v", err)
	}
}

func TestRetriesSendTheSameRecordsWhileBuffersAreReused(t *testing.T) {
	const recordsCount = 400
	server := &scriptedServer{script: make([]error, 20)}
	for index := 2; index < len(server.script); index += 4 {
		server.script[index] = lostResponse
	}
	producer, err := server.stream(t).NewProducer(t.Context(), ProducerOptions{BufferBytes: 1 << 20})
	must(t, err)
	for index := range recordsCount {
		_, err = producer.Send(t.Context(), filledRecord(byte(index), 30_000))
		must(t, err)
	}
	must(t, producer.Close(t.Context()))
	server.mutex.Lock()
	defer server.mutex.Unlock()
	firstAttempts := map[uint32]*millracepb.AppendRequest{}
	received := 0
	for _, request := range server.requests {
		records := &millracepb.AppendRequest{Records: request.Records}
		if first := firstAttempts[request.Writer.BatchNum]; first != nil {
			if !proto.Equal(first, records) {
				t.Fatalf("batch %d has changed", request.Writer.BatchNum)
			}
			continue
		}
		firstAttempts[request.Writer.BatchNum] = records
		for _, record := range request.Records {
			if !bytes.Equal(record.Body, filledRecord(byte(received), 30_000).Body) {
				t.Fatalf("record %d has changed", received)
			}
			received++
		}
	}
	if received != recordsCount {
		t.Errorf("received %d records", received)
	}
}
