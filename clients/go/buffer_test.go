package millrace

import (
	"bytes"
	"errors"
	"testing"

	"google.golang.org/protobuf/proto"

	"millrace.example/clients/go/millracepb"
)

func filledRecord(value byte, size int) Record {
	return Record{Body: bytes.Repeat([]byte{value}, size)}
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
