package millrace

import (
	"strings"
	"sync"
	"time"
	"unique"

	"millrace.example/clients/go/millracepb"
)

const (
	// The cache has at least this many of the streams that were used last, and at most twice as many.
	generationStreamsMax = 1 << 17
	// Each concurrent append needs a writer. A stream keeps this many for later appends.
	idleWritersMax = 64
	// The server forgets writers after 15 idle minutes, and then cannot resolve a retry that names an older tail.
	tailAgeMax = 10 * time.Minute
)

// A streamCache lets a new handle append without locating its stream, and without a new writer.
//
// It approximates LRU with two generations. A stream that is used moves to the young one. When that is full, or older
// than a usable tail, it replaces the old one.
type streamCache struct {
	mutex      sync.Mutex
	young, old map[streamKey]*knownStream
	rotatedAt  time.Time
	// The streams of a Raft group share a route, so one response redirects them all to a new leader.
	groups map[uint32]*route
}

// A streamKey has the secrets, because tokens with automatic prefixes give one name to different streams.
type streamKey struct {
	secrets     unique.Handle[secrets]
	basin, name string
}

// A knownStream is a stream that has been located. It may have been deleted since.
type knownStream struct {
	secrets unique.Handle[secrets]
	id      uint64
	route   *route

	mutex      sync.Mutex
	tail       uint64
	tailSeenAt time.Time
	// All their batches are acknowledged.
	idleWriters []writer
}

// get returns nil if the stream is not cached.
func (c *streamCache) get(key streamKey) *knownStream {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	return c.find(key)
}

// put records a location. The stream keeps its writers unless its ID has changed.
func (c *streamCache) put(client *Client, key streamKey, location *millracepb.LocateResponse) *knownStream {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	known := c.find(key)
	if known == nil || known.id != location.StreamId {
		group := uint32(location.StreamId >> 32)
		if c.groups[group] == nil {
			c.groups[group] = &route{client: client}
		}
		known = &knownStream{secrets: key.secrets, id: location.StreamId, route: c.groups[group]}
		c.insert(key, known)
	}
	known.route.setLeader(location.Leader)
	known.mutex.Lock()
	defer known.mutex.Unlock()
	known.tail = location.Tail.GetSeqNum()
	known.tailSeenAt = time.Now()
	return known
}

func (c *streamCache) find(key streamKey) *knownStream {
	known := c.young[key]
	if known == nil {
		if known = c.old[key]; known != nil {
			c.insert(key, known)
		}
	}
	return known
}

func (c *streamCache) insert(key streamKey, known *knownStream) {
	if len(c.young) == generationStreamsMax || time.Since(c.rotatedAt) > tailAgeMax {
		c.old = c.young
		c.young = map[streamKey]*knownStream{}
		c.rotatedAt = time.Now()
	}
	// A name can be a part of a much larger string.
	c.young[streamKey{key.secrets, strings.Clone(key.basin), strings.Clone(key.name)}] = known
}

// isCurrent reports whether a first attempt may use the tail.
func (s *knownStream) isCurrent() bool {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	return time.Since(s.tailSeenAt) <= tailAgeMax
}

// takeWriter numbers one batch.
func (s *knownStream) takeWriter() *millracepb.Writer {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	taken := newWriter()
	if last := len(s.idleWriters) - 1; last >= 0 {
		taken = s.idleWriters[last]
		s.idleWriters = s.idleWriters[:last]
	}
	return &millracepb.Writer{Id: taken.id, BatchNum: taken.nextBatchNum, KnownTail: s.tail}
}

// acknowledge takes back the writer of a stored batch. After a failure the writer is dropped instead, because a delayed
// attempt could still use its batch number.
func (s *knownStream) acknowledge(used *millracepb.Writer, tail uint64) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.tail = max(s.tail, tail)
	s.tailSeenAt = time.Now()
	if next := (writer{used.Id, used.BatchNum + 1}); len(s.idleWriters) < idleWritersMax && !next.isExhausted() {
		s.idleWriters = append(s.idleWriters, next)
	}
}
