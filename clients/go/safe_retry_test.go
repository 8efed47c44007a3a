package millrace

import (
	"context"
	"errors"
	"testing"

	"google.golang.org/protobuf/proto"
)

func TestRetryRepeatsTheOriginalRequestUntilItIsAcknowledged(t *testing.T) {
	fenced := refusal(ErrFencingTokenMismatch, true, false)
	deleted := refusal(ErrStreamNotFound, true, false)
	server := &scriptedServer{script: []error{lostResponse, forgottenWriter, forgottenWriter, fenced, deleted}}
	seqNum := uint64(7)
	_, err := server.stream(t).AppendIf(t.Context(), Conditions{MatchSeqNum: &seqNum}, filledRecord(1, 10_000))
	first := err.(*Error)
	seqNum++
	for range 4 {
		expect(t, errors.Is(err, ErrOutcomeUnknown), true)
		newRecordBuffer(0).add(filledRecord(2, 10_000))
		_, err = err.(*Error).Retry(t.Context())
	}
	must(t, err)
	_, err = first.Retry(t.Context())
	must(t, err)
	expect(t, len(server.requests), 6)
	for _, request := range server.requests {
		expect(t, proto.Equal(request, server.requests[0]), true)
	}
}

func TestRetryOfAClosedProducerIncludesItsUnsentBatches(t *testing.T) {
	const recordsCount = (batchesInFlightMax + 2) * MaxBatchRecords
	server := &scriptedServer{frozenSessions: make(chan struct{})}
	options := ProducerOptions{Conditions: Conditions{MatchSeqNum: proto.Uint64(0)}}
	producer, err := server.stream(t).NewProducer(t.Context(), options)
	must(t, err)
	for index := range uint64(recordsCount) {
		_, err = producer.Send(t.Context(), Record{Timestamp: index})
		must(t, err)
	}
	<-server.frozenSessions
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	_, err = producer.Close(ended).(*Error).Retry(t.Context())
	must(t, err)
	var next uint64
	for index, request := range server.requests {
		expect(t, request.Writer.Id, producer.writer.id)
		expect(t, request.Writer.BatchNum, uint32(index))
		expect(t, request.GetMatchSeqNum(), next)
		expect(t, request.Records[0].GetTimestamp(), next)
		next += uint64(len(request.Records))
	}
	expect(t, next, recordsCount)
}
