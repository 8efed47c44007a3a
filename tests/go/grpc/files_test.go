// Splits files into records and checks that they read back byte for byte, with unary requests and with sessions.

package grpc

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
	sizes := []int{int(s2.MaxBatchBytes) - overhead, 0, 1, 4096, 70_000, 17, 300_001}
	var remaining []s2.AppendRecord
	for i := 0; len(content) > 0; i++ {
		size := min(sizes[i%len(sizes)], len(content))
		remaining = append(remaining, s2.AppendRecord{Body: content[:size]})
		content = content[size:]
	}
	var inputs []*s2.AppendInput
	for len(remaining) > 0 {
		batch, rest := s2.NewAppendRecordBatch(remaining...)
		inputs = append(inputs, &s2.AppendInput{Records: batch})
		remaining = rest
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
	sender, receiver, err := stream.AppendSession(ctx)
	expectOK(t, err)
	inputs := splitIntoBatches(content)
	sent := send(sender, inputs)
	end := uint64(0)
	for range inputs {
		end = must(receiver.Recv())(t).EndSeqNum
	}
	expectOK(t, <-sent)
	got := readSession(t, ctx, stream, end)
	equal(t, uint64(len(got)), end)
	equal(t, bytes.Equal(joinBodies(got), content), true)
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
			end = must(stream.Append(ctx, input))(t).EndSeqNum
		}
		var got []byte
		for next := uint64(0); next < end; {
			page := read(t, ctx, stream, from(next))
			equal(t, page[0].SeqNum, next)
			next += uint64(len(page))
			got = append(got, joinBodies(page)...)
		}
		equal(t, bytes.Equal(got, content), true)
	}
}
