package millrace

import (
	"context"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/descriptorpb"

	"millrace.example/clients/go/millracepb"
)

// A seek to a time reads a record of each stream. The server fails it if it stops making progress.
const seekAllTimeout = time.Hour

// ConsumerInfo has the settings and the lag of a named consumer.
type ConsumerInfo struct {
	Name string
	// Prefix is the prefix of the names of its streams.
	Prefix string
	// FromEarliest is true if it has started at the oldest retained records.
	FromEarliest bool
	CreatedAt    time.Time
	Lag          ConsumerLag
}

// ConsumerLag is the work that a consumer has not committed.
type ConsumerLag struct {
	// StreamsBehind is the number of streams with uncommitted records.
	StreamsBehind uint64
	// RecordsBehind is the number of sequence numbers between the committed positions and the tails.
	RecordsBehind uint64
	// OldestAge is the age of the oldest uncommitted record. It can be too high, but not too low.
	OldestAge time.Duration
	// DeletedRecords counts the uncommitted records that were deleted with their streams, since the consumer's creation.
	DeletedRecords uint64
	// TrimmedRecords counts the records that were trimmed or expired before a member had received them, since then.
	TrimmedRecords uint64
	// FailingStreams is the number of streams whose delivery has failed, and has not succeeded since.
	FailingStreams uint64
	MemberCount    int
	// IsPartial is true if some streams are unavailable or not counted yet. The other fields do not include them.
	IsPartial bool
}

func newConsumerInfo(consumer *millracepb.Consumer) ConsumerInfo {
	lag := consumer.GetLag()
	return ConsumerInfo{
		Name:         consumer.GetName(),
		Prefix:       consumer.GetPrefix(),
		FromEarliest: consumer.GetStart() == millracepb.ConsumerStart_CONSUMER_START_EARLIEST,
		CreatedAt:    time.UnixMilli(int64(consumer.GetCreatedAt())),
		Lag: ConsumerLag{
			StreamsBehind:  lag.GetStreamsBehind(),
			RecordsBehind:  lag.GetRecordsBehind(),
			OldestAge:      time.Duration(lag.GetOldestAgeSecs()) * time.Second,
			DeletedRecords: lag.GetDeletedRecords(),
			TrimmedRecords: lag.GetTrimmedRecords(),
			FailingStreams: lag.GetFailingStreams(),
			MemberCount:    int(lag.GetMemberCount()),
			IsPartial:      lag.GetPartial(),
		},
	}
}

// CreateConsumer creates a named consumer of the streams under a prefix, unless it exists with the same settings. It
// starts at the oldest retained records if fromEarliest is true, and otherwise with the records that are appended next.
func (c *Client) CreateConsumer(ctx context.Context, basin, consumer, prefix string, fromEarliest bool) error {
	request := &millracepb.CreateConsumerRequest{Basin: basin, Consumer: consumer, Prefix: prefix}
	request.Start = millracepb.ConsumerStart_CONSUMER_START_NOW
	if fromEarliest {
		request.Start = millracepb.ConsumerStart_CONSUMER_START_EARLIEST
	}
	_, err := millracepb.NewConsumerServiceClient(c.route).CreateConsumer(ctx, request)
	return err
}

// EnsureConsumer is like [Client.CreateConsumer], but also accepts an existing consumer with another start. The
// credentials then need only the operation consume. It fails with [ErrAlreadyExists] if the prefix differs.
func (c *Client) EnsureConsumer(ctx context.Context, basin, consumer, prefix string, fromEarliest bool) error {
	created := c.CreateConsumer(ctx, basin, consumer, prefix, fromEarliest)
	err := ensure(created, func() error {
		_, err := c.DescribeConsumer(ctx, basin, consumer)
		return err
	})
	if created == nil || err != nil {
		return err
	}
	existing, err := c.DescribeConsumer(ctx, basin, consumer)
	if err != nil || existing.Prefix == prefix {
		return err
	}
	return localError(ErrAlreadyExists,
		"consumer %q follows the prefix %q, not %q; pass its prefix, choose another name, or delete it first",
		consumer, existing.Prefix, prefix)
}

// DescribeConsumer returns a consumer's settings and its lag.
func (c *Client) DescribeConsumer(ctx context.Context, basin, consumer string) (ConsumerInfo, error) {
	request := &millracepb.GetConsumerRequest{Basin: basin, Consumer: consumer}
	response, err := millracepb.NewConsumerServiceClient(c.route).GetConsumer(ctx, request)
	if err != nil {
		return ConsumerInfo{}, err
	}
	return newConsumerInfo(response.Consumer), nil
}

// DeleteConsumer deletes a consumer and its positions. An attempt with an unknown outcome is not repeated.
func (c *Client) DeleteConsumer(ctx context.Context, basin, consumer string) error {
	return c.route.changeOnce(ctx, millracepb.ConsumerService_DeleteConsumer_FullMethodName,
		&millracepb.DeleteConsumerRequest{Basin: basin, Consumer: consumer}, &millracepb.DeleteConsumerResponse{})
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
	retries := c.newRetrier(attemptTimeoutMax)
	if request.Stream == nil {
		retries.baseTimeout = seekAllTimeout
	}
	response := &millracepb.SeekConsumerResponse{}
	method := millracepb.ConsumerService_SeekConsumer_FullMethodName
	err := c.route.callAs(ctx, descriptorpb.MethodOptions_IDEMPOTENT, retries, method, request, response)
	if err != nil {
		return nil, err
	}
	return response, nil
}
