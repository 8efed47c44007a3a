// Splits files into records and checks that they read back byte for byte, with unary requests and with sessions.

package rest

import (
	"bytes"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/s2-streamstore/s2-sdk-go/s2"
)

// splitIntoBatches splits content into records of widely varying sizes, including empty and maximum-size records.
func splitIntoBatches(content []byte) []*s2.AppendInput {
	const overhead = 8
	sizes := []int{s2.MaxBatchMeteredBytes - overhead, 0, 1, 4096, 70_000, 17, 300_001}
	inputs := []*s2.AppendInput{{}}
	for i := 0; len(content) > 0; i++ {
		size := min(sizes[i%len(sizes)], len(content))
		record := s2.AppendRecord{Body: content[:size]}
		content = content[size:]
		last := inputs[len(inputs)-1]
		freeBytes := s2.MaxBatchMeteredBytes - last.MeteredBytes()
		if len(last.Records) > 0 && freeBytes < record.MeteredBytes() {
			last = &s2.AppendInput{}
			inputs = append(inputs, last)
		}
		last.Records = append(last.Records, record)
	}
	return inputs
}

func joinBodies(records []s2.SequencedRecord) []byte {
	var content []byte
	for _, record := range records {
		content = append(content, record.Body...)
	}
	return content
}

// randomFileContent writes random bytes to a file and returns them as read back from that file.
func randomFileContent(t *testing.T) []byte {
	t.Helper()
	path := filepath.Join(t.TempDir(), "content")
	content := make([]byte, 5<<20+123)
	if _, err := rand.NewChaCha8([32]byte{5}).Read(content); err != nil {
		t.Fatal(err)
	}
	expectOK(t, os.WriteFile(path, content, 0o600))
	return must(os.ReadFile(path))(t)
}

func TestFileRoundTripsThroughSessions(t *testing.T) {
	ctx := start(t)
	stream, content := newStream(t, ctx), randomFileContent(t)
	session := must(stream.AppendSession(ctx, &s2.AppendSessionOptions{MaxUnackedBytes: new(uint64(16 << 20))}))(t)
	var tickets []*s2.Ticket
	count := 0
	for _, input := range splitIntoBatches(content) {
		tickets = append(tickets, submit(t, ctx, session, input))
		count += len(input.Records)
	}
	for _, ticket := range tickets {
		ackOf(t, ctx, ticket)
	}
	expectOK(t, session.Close())
	records := readSession(t, ctx, stream, uint64(count))
	equal(t, len(records), count)
	equal(t, bytes.Equal(joinBodies(records), content), true)
}

func TestFilesRoundTripThroughUnaryRequests(t *testing.T) {
	sources := must(filepath.Glob("*"))(t)
	equal(t, slices.Contains(sources, "files_test.go"), true)
	contents := [][]byte{randomFileContent(t)}
	for _, source := range sources {
		contents = append(contents, must(os.ReadFile(source))(t))
	}
	ctx := start(t)
	for _, content := range contents {
		stream := newStream(t, ctx)
		end := uint64(0)
		for _, input := range splitIntoBatches(content) {
			end = must(stream.Append(ctx, input))(t).End.SeqNum
		}
		var read []byte
		for next := uint64(0); next < end; {
			records := must(stream.Read(ctx, from(next)))(t).Records
			equal(t, records[0].SeqNum, next)
			next += uint64(len(records))
			read = append(read, joinBodies(records)...)
		}
		equal(t, bytes.Equal(read, content), true)
	}
}
