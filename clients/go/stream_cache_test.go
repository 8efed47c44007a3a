package millrace

import (
	"strconv"
	"testing"
)

func TestNewHandleReusesTheWriterOnlyWithTheSameSecrets(t *testing.T) {
	server := &scriptedServer{}
	client := server.stream(t).route.client
	var batchNums []uint32
	for index, each := range []secrets{{"a", ""}, {"b", ""}, {"a", "key"}, {"a", ""}} {
		client.config.Token = each.token
		_, err := client.Stream("a-basin-1", "a").WithEncryptionKey(each.encryptionKey).Append(t.Context(), Record{})
		must(t, err)
		batchNums = append(batchNums, server.requests[index].Writer.BatchNum)
	}
	expect(t, batchNums, []uint32{0, 0, 0, 1})
	expect(t, server.locates.Load(), 3)
}

func TestAppendRefreshesAnOldTail(t *testing.T) {
	server := &scriptedServer{}
	stream := server.stream(t)
	for range 2 {
		must(t, appendOneRecord["unary"](t.Context(), stream))
		known := stream.known.Load()
		known.tailSeenAt = known.tailSeenAt.Add(-2 * tailAgeMax)
	}
	expect(t, server.requests[1].Writer.KnownTail, 2)
}

func TestCacheEvictsOnlyUnusedStreams(t *testing.T) {
	var cache streamCache
	known := &knownStream{}
	for number := range 2*generationStreamsMax + 1 {
		cache.insert(streamKey{name: strconv.Itoa(number)}, known)
		cache.get(streamKey{name: "0"})
	}
	expect(t, cache.get(streamKey{name: "0"}), known)
	expect(t, cache.get(streamKey{name: "1"}), nil)
}
