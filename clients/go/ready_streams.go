package millrace

import "container/heap"

// readyStreams is a min-heap of the streams whose first queued event can start, ordered by that event's arrival.
type readyStreams []*memberStream

// update adds, moves or removes a stream whose queue or job has changed.
func (r *readyStreams) update(stream *memberStream) {
	isListed := stream.heapIndex < len(*r) && (*r)[stream.heapIndex] == stream
	switch isReady := len(stream.queue) > 0 && stream.job == nil; {
	case isReady && isListed:
		heap.Fix(r, stream.heapIndex)
	case isReady:
		heap.Push(r, stream)
	case isListed:
		heap.Remove(r, stream.heapIndex)
	}
}

func (r readyStreams) Len() int { return len(r) }

func (r readyStreams) Less(a, b int) bool {
	return r[a].queue[0].delivery.order < r[b].queue[0].delivery.order
}

func (r readyStreams) Swap(a, b int) {
	r[a], r[b] = r[b], r[a]
	r[a].heapIndex = a
	r[b].heapIndex = b
}

func (r *readyStreams) Push(value any) {
	stream := value.(*memberStream)
	stream.heapIndex = len(*r)
	*r = append(*r, stream)
}

func (r *readyStreams) Pop() any {
	last := (*r)[len(*r)-1]
	*r = (*r)[:len(*r)-1]
	return last
}
