// Tests unary reads: start positions, limits and the response at the tail.

package rest

import (
	"errors"
	"net/http"
	"strings"
	"testing"

	"github.com/s2-streamstore/s2-sdk-go/s2"
)

func TestAReadStopsAtItsLimits(t *testing.T) {
	ctx := start(t)
	stream := newStream(t, ctx)
	must(stream.Append(ctx, batch("a", "b", "c", "d")))(t)
	read := func(options s2.ReadOptions) string {
		t.Helper()
		return bodies(must(stream.Read(ctx, &options))(t).Records)
	}
	equal(t, read(s2.ReadOptions{Start: s2.ReadFromSeqNum(1), Count: new(uint64(2))}), "b c")
	// Each record has a metered size of nine bytes.
	equal(t, read(s2.ReadOptions{Start: s2.ReadFromSeqNum(0), Bytes: new(uint64(27))}), "a b c")
	equal(t, read(s2.ReadOptions{Start: s2.ReadFromSeqNum(0), Bytes: new(uint64(26))}), "a b")
	equal(t, read(s2.ReadOptions{Start: s2.ReadFromSeqNum(0), Bytes: new(uint64(8))}), "")
	equal(t, read(s2.ReadOptions{Start: s2.ReadFromTailOffset(1)}), "d")
	equal(t, read(s2.ReadOptions{Start: s2.ReadFromTailOffset(99)}), "a b c d")
}

func TestReadingAtTheTailIsATypedErrorOrAWait(t *testing.T) {
	ctx := start(t)
	stream := newStream(t, ctx)
	must(stream.Append(ctx, batch("a")))(t)
	for _, seqNum := range []uint64{1, 9} {
		_, err := stream.Read(ctx, from(seqNum))
		var beyond *s2.ReadUnwrittenError
		if !errors.As(err, &beyond) {
			t.Fatalf("got %v", err)
		}
		equal(t, beyond.Tail.SeqNum, 1)
	}
	waited := must(stream.Read(ctx, &s2.ReadOptions{Start: s2.ReadFromSeqNum(9), Clamp: new(true), Wait: new(uint32(1))}))(t)
	equal(t, len(waited.Records), 0)

	result := make(chan string)
	go func() {
		batch, err := stream.Read(ctx, &s2.ReadOptions{Start: s2.ReadFromSeqNum(1), Wait: new(uint32(4))})
		if err != nil {
			result <- err.Error()
			return
		}
		result <- bodies(batch.Records)
	}()
	must(stream.Append(ctx, batch("b")))(t)
	equal(t, <-result, "b")
}

func TestUnaryReadReturnsAtMostOneMebibyte(t *testing.T) {
	ctx := start(t)
	stream := newStream(t, ctx)
	for range 3 {
		must(stream.Append(ctx, batch(strings.Repeat("x", 500_000))))(t)
	}
	equal(t, len(must(stream.Read(ctx, from(0)))(t).Records), 2)
	input := &s2.AppendInput{}
	for range 1000 {
		input.Records = append(input.Records, s2.AppendRecord{})
	}
	must(stream.Append(ctx, input))(t)
	must(stream.Append(ctx, input))(t)
	equal(t, len(must(stream.Read(ctx, from(3)))(t).Records), 1000)
}

// encodingRecorder records the compression of the latest response.
type encodingRecorder struct{ encoding string }

func (r *encodingRecorder) RoundTrip(request *http.Request) (*http.Response, error) {
	response, err := http.DefaultTransport.RoundTrip(request)
	if err != nil {
		return nil, err
	}
	r.encoding = response.Header.Get("Content-Encoding")
	if response.Uncompressed {
		// The transport has requested gzip by itself, and has removed the header.
		r.encoding = "gzip"
	}
	return response, nil
}

func TestAReadIsCompressedOnlyIfTheUserEnablesIt(t *testing.T) {
	ctx := start(t)
	for compression, expected := range map[s2.CompressionType]string{s2.CompressionNone: "", s2.CompressionGzip: "gzip"} {
		recorder := &encodingRecorder{}
		options := s2.ClientOptions{Compression: compression, HTTPClient: &http.Client{Transport: recorder}}
		stream := newStreamWithConfig(t, ctx, clientWith("ignored", options), nil)
		must(stream.Append(ctx, batch(strings.Repeat("compressible ", 1000))))(t)
		must(stream.Read(ctx, from(0)))(t)
		equal(t, recorder.encoding, expected)
	}
}

func TestCompressedRecordsRoundTrip(t *testing.T) {
	for name, compression := range map[string]s2.CompressionType{"gzip": s2.CompressionGzip, "zstd": s2.CompressionZstd} {
		t.Run(name, func(t *testing.T) {
			ctx := start(t)
			stream := newStreamWithConfig(t, ctx, clientWith("ignored", s2.ClientOptions{Compression: compression}), nil)
			body := strings.Repeat("compressible ", 10_000)
			must(stream.Append(ctx, batch(body)))(t)
			session := must(stream.AppendSession(ctx, nil))(t)
			equal(t, ackOf(t, ctx, submit(t, ctx, session, batch(body))).End.SeqNum, 2)
			expectOK(t, session.Close())
			equal(t, bodies(must(stream.Read(ctx, from(0)))(t).Records), body+" "+body)
			equal(t, bodies(readSession(t, ctx, stream, 2)), body+" "+body)
		})
	}
}
