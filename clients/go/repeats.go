package millrace

import linked "container/list"

// Beyond this, the stream with the oldest success is forgotten, so its records can be handled again.
const handledStreamsMax = 10_000

// handledSpans has the last successful event of each recent stream, to detect events that the server repeats.
//
// A reconnection or an election restarts a stream at its committed position. A long job has often ended by then, but
// its commit has not arrived yet. See the rule "Repeats" in docs/contributors/client-rules.md.
type handledSpans struct {
	byStream map[uint64]*linked.Element
	// The values are of type *recordSpan, oldest first.
	byAge linked.List
}

// A recordSpan identifies the records of an event.
type recordSpan struct {
	streamID, first, end uint64
	generation           uint32
	// A restore of the server can give the same sequence numbers to newer records.
	lastTimestamp uint64
}

func newHandledSpans() *handledSpans { return &handledSpans{byStream: map[uint64]*linked.Element{}} }

func (h *handledSpans) add(span recordSpan) {
	element := h.byStream[span.streamID]
	if element == nil {
		element = h.byAge.PushBack(&recordSpan{})
		h.byStream[span.streamID] = element
	}
	*element.Value.(*recordSpan) = span
	h.byAge.MoveToBack(element)
	if h.byAge.Len() > handledStreamsMax {
		oldest := h.byAge.Remove(h.byAge.Front()).(*recordSpan)
		delete(h.byStream, oldest.streamID)
	}
}

// covers reports whether the stream's last successful event had all of these records. It is false for no records.
func (h *handledSpans) covers(span recordSpan) bool {
	element := h.byStream[span.streamID]
	if element == nil || span.isEmpty() {
		return false
	}
	known := element.Value.(*recordSpan)
	isWithin := span.first >= known.first && span.end <= known.end
	return isWithin && span.generation == known.generation && span.lastTimestamp <= known.lastTimestamp
}

// spanOf returns an empty span for an event without records.
func spanOf(event Event) recordSpan {
	if len(event.Records) == 0 {
		return recordSpan{}
	}
	return recordSpan{
		streamID: event.StreamID, first: event.Records[0].SeqNum, end: event.delivery.end,
		generation: event.delivery.generation, lastTimestamp: event.Records[len(event.Records)-1].Timestamp,
	}
}

func (s recordSpan) isEmpty() bool { return s.end <= s.first }
