package millrace

import (
	"context"
	"iter"
	"time"

	"millrace.example/clients/go/millracepb"
)

// BasinInfo is a basin in a listing.
type BasinInfo struct {
	Name      string
	CreatedAt time.Time
}

// StreamInfo is a stream in a listing.
type StreamInfo struct {
	Name      string
	CreatedAt time.Time
}

// Basins iterates over all basins under a prefix that the credentials may see, like [Client.Streams].
func (c *Client) Basins(ctx context.Context, prefix string) iter.Seq2[BasinInfo, error] {
	fetch := func(startAfter string) ([]*millracepb.BasinInfo, bool, error) {
		request := &millracepb.ListBasinsRequest{Prefix: prefix, StartAfter: startAfter}
		page, err := millracepb.NewBasinServiceClient(c.route).ListBasins(ctx, request)
		return page.GetBasins(), page.GetHasMore(), err
	}
	return list(fetch, func(basin *millracepb.BasinInfo) (BasinInfo, bool) {
		return BasinInfo{basin.Name, time.UnixMilli(int64(basin.CreatedAt))}, basin.DeletedAt == nil
	})
}

// Streams iterates over all streams under a prefix that the credentials may see, ordered by name. It leaves out those
// that are being deleted. An error ends the iteration.
//
// A listing is not a snapshot. It returns each item that exists throughout once, so you may delete items meanwhile.
func (c *Client) Streams(ctx context.Context, basin, prefix string) iter.Seq2[StreamInfo, error] {
	fetch := func(startAfter string) ([]*millracepb.StreamInfo, bool, error) {
		request := &millracepb.ListStreamsRequest{Basin: basin, Prefix: prefix, StartAfter: startAfter}
		page, err := millracepb.NewStreamServiceClient(c.route).ListStreams(ctx, request)
		return page.GetStreams(), page.GetHasMore(), err
	}
	return list(fetch, func(stream *millracepb.StreamInfo) (StreamInfo, bool) {
		return StreamInfo{stream.Name, time.UnixMilli(int64(stream.CreatedAt))}, stream.DeletedAt == nil
	})
}

// Consumers iterates over all consumers whose names start with a prefix, like [Client.Streams].
func (c *Client) Consumers(ctx context.Context, basin, prefix string) iter.Seq2[ConsumerInfo, error] {
	fetch := func(startAfter string) ([]*millracepb.Consumer, bool, error) {
		request := &millracepb.ListConsumersRequest{Basin: basin, Prefix: prefix, StartAfter: startAfter}
		page, err := millracepb.NewConsumerServiceClient(c.route).ListConsumers(ctx, request)
		return page.GetConsumers(), page.GetHasMore(), err
	}
	return list(fetch, func(consumer *millracepb.Consumer) (ConsumerInfo, bool) {
		return newConsumerInfo(consumer), true
	})
}

// list requests one page after another, and yields the items for which convert returns true.
func list[Message interface{ GetName() string }, Item any](
	fetch func(startAfter string) (page []Message, hasMore bool, err error), convert func(Message) (Item, bool),
) iter.Seq2[Item, error] {
	return func(yield func(Item, error) bool) {
		for startAfter := ""; ; {
			page, hasMore, err := fetch(startAfter)
			if hasMore && len(page) == 0 {
				err = localError(ErrInvalidResponse, "a page of the listing is empty, but is not the last")
			}
			if err != nil {
				var none Item
				yield(none, err)
				return
			}
			for _, message := range page {
				if item, isListed := convert(message); isListed && !yield(item, nil) {
					return
				}
				startAfter = message.GetName()
			}
			if !hasMore {
				return
			}
		}
	}
}
