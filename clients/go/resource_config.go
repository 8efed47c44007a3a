package millrace

import (
	"math"
	"time"

	"google.golang.org/protobuf/proto"

	"millrace.example/clients/go/millracepb"
)

// Forever is the Retention that keeps all records, and the DeleteOnEmpty that keeps an empty stream.
const Forever time.Duration = math.MaxInt64

// UnlimitedBytes is the RetentionBytes that sets no size limit, even if the basin's default has one.
const UnlimitedBytes uint64 = math.MaxUint64

// BasinConfig is the configuration of a basin. Pass the result of Proto to [Client.EnsureBasinWith].
type BasinConfig struct {
	// DefaultStreamConfig has the defaults for the fields that the configuration of a new stream leaves out.
	DefaultStreamConfig StreamConfig
	// StreamCipher is the cipher of new streams. By default, they are not encrypted.
	StreamCipher Cipher
	// AllowMultipleKeys lets new encrypted streams accept other keys than that of their first record.
	AllowMultipleKeys bool
	// CreateStreamOnAppend and CreateStreamOnRead make these calls create a stream that does not exist.
	CreateStreamOnAppend, CreateStreamOnRead bool
}

// A Cipher encrypts records with a key that the client supplies.
type Cipher = millracepb.Cipher

// The ciphers.
const (
	Aegis256  = millracepb.Cipher_CIPHER_AEGIS_256
	Aes256Gcm = millracepb.Cipher_CIPHER_AES_256_GCM
)

// StreamConfig is the configuration of a stream. A field with its zero value is not set. Pass the result of Proto to
// [Stream.EnsureWith], which takes the other fields from the basin's defaults.
type StreamConfig struct {
	// StorageClass is "native", "express" or "standard".
	StorageClass string
	// Retention is the age at which records expire, rounded up to seconds, or [Forever].
	Retention time.Duration
	// RetentionBytes trims the oldest records while the others have at least this many metered bytes. Like any
	// zero value, 0 leaves the field unset. For no limit, use [UnlimitedBytes].
	RetentionBytes uint64
	// Timestamping is the source of the records' timestamps.
	Timestamping Timestamping
	// UncappedTimestamps allows a client's timestamp to be in the future. By default, it is capped at the arrival time.
	UncappedTimestamps *bool
	// DeleteOnEmpty is the time after its last append at which an empty stream is deleted, rounded up to seconds. The
	// default is [Forever].
	DeleteOnEmpty time.Duration
	// Compaction enables key compaction.
	Compaction *Compaction
}

// Timestamping is the source of the timestamps of records.
type Timestamping = millracepb.TimestampingMode

// The sources of timestamps.
const (
	// TimestampingClientPrefer uses the client's timestamp if there is one, and otherwise the arrival time. It is the
	// default.
	TimestampingClientPrefer = millracepb.TimestampingMode_TIMESTAMPING_MODE_CLIENT_PREFER
	// TimestampingClientRequire rejects a record without a timestamp.
	TimestampingClientRequire = millracepb.TimestampingMode_TIMESTAMPING_MODE_CLIENT_REQUIRE
	// TimestampingArrival uses the arrival time.
	TimestampingArrival = millracepb.TimestampingMode_TIMESTAMPING_MODE_ARRIVAL
)

// Compaction keeps only the newest record of each key. The retention still applies. A field is a pointer if 0 is valid
// and is not its default.
type Compaction struct {
	// KeyHeader is the name of the header that holds a record's key. The default is "key".
	KeyHeader string
	// MinLag is the minimum age of a record before compaction may remove it.
	MinLag time.Duration
	// MaxLag is the age at which records are compacted regardless of MinDirtyRatio. By default, there is none.
	MaxLag *time.Duration
	// TombstoneRetention is the time for which a tombstone stays after it was first compacted. The default is one day.
	TombstoneRetention *time.Duration
	// MinDirtyRatio is the uncompacted share of the stream's bytes at which compaction starts. The default is 0.5.
	MinDirtyRatio *float64
	// MinDirtyBytes are the uncompacted bytes below which the ratio starts no compaction. The default is 16 MiB.
	MinDirtyBytes *uint64
	// MinDirtyAge is the age of the uncompacted records at which MinDirtyBytes no longer applies. The default is 10
	// minutes.
	MinDirtyAge *time.Duration
}

// A StreamField names a field of [StreamConfig], which [Stream.Configure] can reset.
type StreamField string

// The fields of [StreamConfig].
const (
	FieldStorageClass       StreamField = "storage_class"
	FieldRetention          StreamField = "retention_policy"
	FieldRetentionBytes     StreamField = "retention_bytes"
	FieldTimestamping       StreamField = "timestamping.mode"
	FieldUncappedTimestamps StreamField = "timestamping.uncapped"
	FieldDeleteOnEmpty      StreamField = "delete_on_empty"
	FieldCompaction         StreamField = "compaction"
)

// Proto returns the configuration as a message of the gRPC API.
func (c BasinConfig) Proto() *millracepb.BasinConfig {
	return &millracepb.BasinConfig{
		DefaultStreamConfig:  c.DefaultStreamConfig.Proto(),
		StreamCipher:         c.StreamCipher,
		AllowMultipleKeys:    unlessZero(c.AllowMultipleKeys),
		CreateStreamOnAppend: unlessZero(c.CreateStreamOnAppend),
		CreateStreamOnRead:   unlessZero(c.CreateStreamOnRead),
	}
}

// Proto returns the configuration as a message of the gRPC API. A negative duration counts as not set.
func (c StreamConfig) Proto() *millracepb.StreamConfig {
	config := &millracepb.StreamConfig{
		StorageClass: unlessZero(c.StorageClass), RetentionBytes: unlessZero(c.RetentionBytes),
	}
	if c.Retention == Forever {
		infinite := &millracepb.RetentionPolicy_Infinite{Infinite: &millracepb.InfiniteRetention{}}
		config.RetentionPolicy = &millracepb.RetentionPolicy{Policy: infinite}
	} else if c.Retention > 0 {
		age := &millracepb.RetentionPolicy_Age{Age: wholeSeconds(c.Retention)}
		config.RetentionPolicy = &millracepb.RetentionPolicy{Policy: age}
	}
	if c.Timestamping != 0 || c.UncappedTimestamps != nil {
		config.Timestamping = &millracepb.Timestamping{Mode: c.Timestamping, Uncapped: c.UncappedTimestamps}
	}
	if c.DeleteOnEmpty == Forever {
		config.DeleteOnEmpty = &millracepb.DeleteOnEmpty{MinAgeSecs: proto.Uint64(0)}
	} else if c.DeleteOnEmpty > 0 {
		config.DeleteOnEmpty = &millracepb.DeleteOnEmpty{MinAgeSecs: proto.Uint64(wholeSeconds(c.DeleteOnEmpty))}
	}
	if compaction := c.Compaction; compaction != nil {
		config.Compaction = &millracepb.Compaction{
			KeyHeader:            unlessZero(compaction.KeyHeader),
			MinLagMs:             toMillis(&compaction.MinLag),
			MaxLagMs:             toMillis(compaction.MaxLag),
			TombstoneRetentionMs: toMillis(compaction.TombstoneRetention),
			MinDirtyRatio:        compaction.MinDirtyRatio,
			MinDirtyBytes:        compaction.MinDirtyBytes,
			MinDirtyAgeMs:        toMillis(compaction.MinDirtyAge),
		}
	}
	return config
}

// newStreamConfig converts a configuration that has the defaults applied.
func newStreamConfig(config *millracepb.StreamConfig) StreamConfig {
	result := StreamConfig{
		StorageClass:       config.GetStorageClass(),
		Retention:          secondsOrForever(config.GetRetentionPolicy().GetAge()),
		RetentionBytes:     config.GetRetentionBytes(),
		Timestamping:       config.GetTimestamping().GetMode(),
		UncappedTimestamps: proto.Bool(config.GetTimestamping().GetUncapped()),
		DeleteOnEmpty:      secondsOrForever(config.GetDeleteOnEmpty().GetMinAgeSecs()),
	}
	if compaction := config.GetCompaction(); compaction != nil {
		result.Compaction = &Compaction{
			KeyHeader:          compaction.GetKeyHeader(),
			MinLag:             toDuration(compaction.GetMinLagMs(), time.Millisecond),
			MaxLag:             fromMillis(compaction.MaxLagMs),
			TombstoneRetention: fromMillis(compaction.TombstoneRetentionMs),
			MinDirtyRatio:      compaction.MinDirtyRatio,
			MinDirtyBytes:      compaction.MinDirtyBytes,
			MinDirtyAge:        fromMillis(compaction.MinDirtyAgeMs),
		}
	}
	return result
}

func unlessZero[T comparable](value T) *T {
	var zero T
	if value == zero {
		return nil
	}
	return &value
}

// wholeSeconds rounds a positive duration up.
func wholeSeconds(duration time.Duration) uint64 { return uint64((duration-1)/time.Second) + 1 }

func secondsOrForever(seconds uint64) time.Duration {
	if seconds == 0 {
		return Forever
	}
	return toDuration(seconds, time.Second)
}

// toDuration returns Forever for more than a Duration can hold.
func toDuration(count uint64, unit time.Duration) time.Duration {
	if count > uint64(Forever/unit) {
		return Forever
	}
	return time.Duration(count) * unit
}

func toMillis(duration *time.Duration) *uint64 {
	if duration == nil || *duration < 0 {
		return nil
	}
	return proto.Uint64(uint64(duration.Milliseconds()))
}

func fromMillis(millis *uint64) *time.Duration {
	if millis == nil {
		return nil
	}
	duration := toDuration(*millis, time.Millisecond)
	return &duration
}
