package millrace

import (
	"context"

	"google.golang.org/protobuf/proto"

	"millrace.example/clients/go/millracepb"
)

// CreateConsumer creates a named consumer of the streams under a prefix, unless it exists with the same settings. It
// starts at the oldest retained records if fromEarliest is true, and otherwise with the records that are appended next.
func (c *Client) CreateConsumer(ctx context.Context, basin, consumer, prefix string, fromEarliest bool) error {
	request := &millracepb.CreateConsumerRequest{Basin: basin, Consumer: consumer, Prefix: prefix}
	if fromEarliest {
		request.Start = millracepb.ConsumerStart_CONSUMER_START_EARLIEST
	}
	_, err := millracepb.NewConsumerServiceClient(c.route).CreateConsumer(ctx, request)
	return err
}

// SeekConsumer moves a consumer's position in one stream or in all of them, also while its members run.
//
// Unless the request has a revision, it reads the consumer's current one first, so that an abandoned seek cannot run
// after a later one. It fails with [ErrSeekConflict] if the position is not the request's IfPosition, or if another
// seek has superseded that revision. That can be an attempt of this call whose response was lost.
func (c *Client) SeekConsumer(
	ctx context.Context, request *millracepb.SeekConsumerRequest,
) (*millracepb.SeekConsumerResponse, error) {
	consumers := millracepb.NewConsumerServiceClient(c.route)
	if request.Revision == nil {
		current, err := consumers.GetConsumer(ctx,
			&millracepb.GetConsumerRequest{Basin: request.Basin, Consumer: request.Consumer})
		if err != nil {
			return nil, err
		}
		request = proto.CloneOf(request)
		request.Revision = proto.Uint64(current.GetConsumer().GetRevision())
	}
	return consumers.SeekConsumer(ctx, request)
}
