package millrace

import (
	"context"
	"encoding/binary"
	"time"

	"millrace.example/clients/go/millracepb"
)

// A StreamDescription is the state of a stream.
type StreamDescription struct {
	Name      string
	CreatedAt time.Time
	// StorageClass is "native", "express" or "standard".
	StorageClass string
	// IsEncrypted is true if the records are encrypted with a key that the client supplies.
	IsEncrypted bool
	// FirstSeqNum is the first sequence number that is neither trimmed nor expired.
	FirstSeqNum uint64
	// Tail is the position after the last record.
	Tail Position
	// StoredBytes are the metered bytes of the records. They can include recently trimmed ones.
	StoredBytes uint64
}

// Describe returns the stream's range of records and its size.
func (s *Stream) Describe(ctx context.Context) (StreamDescription, error) {
	request := &millracepb.DescribeStreamRequest{Basin: s.basin, Stream: s.name}
	response, err := millracepb.NewStreamServiceClient(s.route).DescribeStream(ctx, request)
	if err != nil {
		return StreamDescription{}, err
	}
	description := response.GetDescription()
	return StreamDescription{
		Name:         description.GetStream(),
		CreatedAt:    time.UnixMilli(int64(description.GetCreatedAt())),
		StorageClass: description.GetStorageClass(),
		IsEncrypted:  description.GetEncrypted(),
		FirstSeqNum:  description.GetFirstSeqNum(),
		Tail:         newPosition(description.GetTail()),
		StoredBytes:  description.GetStoredBytes(),
	}, nil
}

// Config returns the stream's configuration, with the defaults applied.
func (s *Stream) Config(ctx context.Context) (StreamConfig, error) {
	request := &millracepb.GetStreamRequest{Basin: s.basin, Stream: s.name}
	response, err := millracepb.NewStreamServiceClient(s.route).GetStream(ctx, request)
	if err != nil {
		return StreamConfig{}, err
	}
	return newStreamConfig(response.Config), nil
}

// Configure sets the fields that config has, and returns those in reset to the basin's defaults. The others keep their
// values. It returns the new configuration. A shorter retention deletes records.
//
// An attempt with an unknown outcome is not repeated.
func (s *Stream) Configure(ctx context.Context, config StreamConfig, reset ...StreamField) (StreamConfig, error) {
	if config.Retention < 0 || config.DeleteOnEmpty < 0 {
		return StreamConfig{}, localError(ErrInvalid, "Retention and DeleteOnEmpty must not be negative")
	}
	request := &millracepb.ReconfigureStreamRequest{Basin: s.basin, Stream: s.name, Config: config.Proto()}
	for _, field := range reset {
		request.ResetFields = append(request.ResetFields, string(field))
	}
	var response millracepb.ReconfigureStreamResponse
	err := s.route.changeOnce(ctx, millracepb.StreamService_ReconfigureStream_FullMethodName, request, &response)
	if err != nil {
		return StreamConfig{}, err
	}
	return newStreamConfig(response.Config), nil
}

// Trim deletes the records before seqNum, by appending a command record. Its errors are those of [Stream.Append].
// A retry never reaches a newer stream of this name.
func (s *Stream) Trim(ctx context.Context, seqNum uint64) (Ack, error) {
	command := Record{Headers: []Header{{Value: []byte("trim")}}, Body: binary.BigEndian.AppendUint64(nil, seqNum)}
	return s.Append(ctx, command)
}

func isTrim(record Record) bool {
	return len(record.Headers) == 1 && len(record.Headers[0].Name) == 0 && string(record.Headers[0].Value) == "trim"
}

// ClearEpoch makes the stream forget its epoch, so that it accepts appends with any epoch or none. It fails with
// [ErrEpochMismatch] if the stream has another epoch, and does nothing if it has none. It needs the permission fence.
//
// An attempt with an unknown outcome is not repeated, because a writer may have set the epoch again.
func (s *Stream) ClearEpoch(ctx context.Context, epoch uint64) error {
	if failure := s.route.requireKeysLevel(ctx); failure != nil {
		return failure
	}
	return s.route.changeOnce(ctx, millracepb.LeaseService_ClearEpoch_FullMethodName,
		&millracepb.ClearEpochRequest{Basin: s.basin, Stream: s.name, Epoch: epoch}, &millracepb.ClearEpochResponse{})
}

// Delete starts deleting the stream. Its name stays in use until that is complete.
//
// An attempt with an unknown outcome is not repeated, because it could delete a newer stream of this name.
func (s *Stream) Delete(ctx context.Context) error {
	return s.route.changeOnce(ctx, millracepb.StreamService_DeleteStream_FullMethodName,
		&millracepb.DeleteStreamRequest{Basin: s.basin, Stream: s.name}, &millracepb.DeleteStreamResponse{})
}
