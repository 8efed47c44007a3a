package millrace

import (
	linked "container/list"
	"slices"
)

// Beyond this, the stream with the oldest success is forgotten, so its records can be handled again.
const handledStreamsMax = 10_000

// For each stream. The quick jobs behind a long one can end before its repeat arrives.
const handledSpansMax = 8

// handledSpans has the last successful events of each recent stream, to detect events that the server repeats.
//
// A reconnection or an election restarts a stream at its committed position. A long job has often ended by then, but
// its commit has not arrived yet. See the rule "Repeats" in docs/contributors/client-rules.md.
type handledSpans struct {
	byStream map[uint64]*linked.Element
	// The values are of type *[]recordSpan, oldest first.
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

// add records a success. Once an earlier event has run again, the later ones must do so too.
func (h *handledSpans) add(span recordSpan) {
	element := h.byStream[span.streamID]
	if element == nil {
		element = h.byAge.PushBack(&[]recordSpan{})
		h.byStream[span.streamID] = element
	}
	known := element.Value.(*[]recordSpan)
	if count := len(*known); count > 0 && !span.follows((*known)[count-1]) {
		*known = (*known)[:0]
	} else if count == handledSpansMax {
		*known = slices.Delete(*known, 0, 1)
	}
	*known = append(*known, span)
	h.byAge.MoveToBack(element)
	if h.byAge.Len() > handledStreamsMax {
		oldest := *h.byAge.Remove(h.byAge.Front()).(*[]recordSpan)
		delete(h.byStream, oldest[0].streamID)
	}
}

// covers reports whether one of the stream's last successful events had all of these records. It is false for no
// records.
func (h *handledSpans) covers(span recordSpan) bool {
	element := h.byStream[span.streamID]
	return element != nil && !span.isEmpty() && slices.ContainsFunc(*element.Value.(*[]recordSpan), span.isCoveredBy)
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

func (s recordSpan) follows(earlier recordSpan) bool {
	return s.generation == earlier.generation && s.first >= earlier.end
}

func (s recordSpan) isCoveredBy(known recordSpan) bool {
	isWithin := s.first >= known.first && s.end <= known.end
	return isWithin && s.generation == known.generation && s.lastTimestamp <= known.lastTimestamp
}
