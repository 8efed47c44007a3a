package main

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"log"
	"strconv"
	"strings"
	"time"

	millrace "millrace.example/clients/go"
	"millrace.example/clients/go/millracepb"
)

var everySetting = millrace.StreamConfig{
	StorageClass:       "native",
	Retention:          4000 * time.Second,
	RetentionBytes:     1 << 30,
	Timestamping:       millrace.TimestampingArrival,
	UncappedTimestamps: pointerTo(true),
	DeleteOnEmpty:      5000 * time.Second,
	Compaction: &millrace.Compaction{
		KeyHeader:          "id",
		MinLag:             1500 * time.Millisecond,
		MaxLag:             pointerTo(7 * time.Second),
		TombstoneRetention: pointerTo(8 * time.Second),
		MinDirtyRatio:      pointerTo(0.25),
		MinDirtyBytes:      pointerTo[uint64](4096),
		MinDirtyAge:        pointerTo(9 * time.Second),
	},
}

var basinConfig = millrace.BasinConfig{
	DefaultStreamConfig:  millrace.StreamConfig{Retention: 4000 * time.Second},
	StreamCipher:         millrace.Aegis256,
	AllowMultipleKeys:    true,
	CreateStreamOnAppend: true,
}

// manage runs one command for each line. docs/contributors/client-rules.md lists the commands.
func manage(ctx context.Context, client *millrace.Client) error {
	var lease *millrace.Lease
	for lines := inputLines(); lines.Scan(); {
		var output []any
		var err error
		switch words := strings.Split(lines.Text(), " "); words[0] {
		case "acquire":
			options := millrace.LeaseOptions{Holder: words[2], Duration: parseMs(words[3]), Wait: parseMs(words[4])}
			if lease, err = client.Stream(*basin, words[1]).AcquireLease(ctx, options); err == nil {
				output = []any{lease.Generation(), lease.Token()}
			}
		case "release":
			err = lease.Release(ctx)
		case "await-loss":
			<-lease.Context().Done()
		default:
			output, err = runQuery(ctx, client, words[0], words[1], words[2:])
		}
		var failure *millrace.Error
		if errors.As(err, &failure) {
			fmt.Println("failed", outcome(failure), string(failure.Code))
		} else if err != nil {
			return err
		} else {
			fmt.Println(append([]any{"ok"}, output...)...)
		}
	}
	return nil
}

func parseMs(text string) time.Duration { return time.Duration(parseNumber(text)) * time.Millisecond }

// runQuery runs a command that has output, and passes any other to runChange.
func runQuery(ctx context.Context, client *millrace.Client, verb, name string, rest []string) ([]any, error) {
	switch verb {
	case "basins":
		return names(client.Basins(ctx, name), func(each millrace.BasinInfo) string { return each.Name })
	case "streams":
		return names(client.Streams(ctx, *basin, name), func(each millrace.StreamInfo) string { return each.Name })
	case "consumers":
		return names(client.Consumers(ctx, *basin, name), func(each millrace.ConsumerInfo) string { return each.Name })
	case "describe":
		state, err := client.Stream(*basin, name).Describe(ctx)
		return []any{state.FirstSeqNum, state.Tail.SeqNum, state.StorageClass, state.CreatedAt.UnixMilli()}, err
	case "read":
		options := millrace.ReadOptions{Start: millrace.FromSeqNum(parseNumber(rest[0])), AcceptGaps: len(rest) > 1}
		return seqNums(client.Stream(*basin, name).Read(ctx, options))
	case "describe-consumer":
		info, err := client.DescribeConsumer(ctx, *basin, name)
		return []any{info.Prefix, info.Lag.StreamsBehind, info.Lag.RecordsBehind}, err
	case "seek":
		response, err := client.SeekConsumer(ctx, seekRequest(name, rest))
		return []any{response.GetStreamCount()}, err
	case "issue":
		scope := millrace.Scope{
			Ops: []string{"append", "read"}, Basins: millrace.Exact(*basin), Streams: millrace.Prefix(rest[0]),
		}
		expiry := time.UnixMilli(int64(parseNumber(rest[1])))
		options := millrace.TokenOptions{ExpiresAt: expiry, AutoPrefixStreams: true}
		secret, err := client.IssueToken(ctx, name, scope, options)
		return []any{secret}, err
	}
	return nil, runChange(ctx, client, verb, name, rest)
}

func runChange(ctx context.Context, client *millrace.Client, verb, name string, rest []string) (err error) {
	handle := client.Stream(*basin, name)
	switch verb {
	case "revoke":
		err = client.RevokeToken(ctx, name)
	case "revoke-alone":
		err = client.RevokeTokenKeepingIssued(ctx, name)
	case "ensure-basin":
		if len(rest) > 0 {
			return client.EnsureBasin(ctx, name)
		}
		err = client.EnsureBasinWith(ctx, name, basinConfig.Proto())
	case "require-basin":
		config := millrace.BasinConfig{DefaultStreamConfig: millrace.StreamConfig{StorageClass: rest[0]}}
		err = client.EnsureBasinWith(ctx, name, config.Proto())
	case "delete-basin":
		err = client.DeleteBasin(ctx, name)
	case "ensure":
		err = ensureStream(ctx, client, handle, rest)
	case "require":
		config := millrace.StreamConfig{
			StorageClass: rest[0], Retention: millrace.Forever, RetentionBytes: millrace.UnlimitedBytes,
		}
		err = handle.EnsureWith(ctx, config.Proto())
	case "configure":
		_, err = handle.Configure(ctx, everySetting)
	case "reset":
		_, err = handle.Configure(ctx, millrace.StreamConfig{Retention: millrace.Forever},
			millrace.FieldRetentionBytes, millrace.FieldTimestamping, millrace.FieldCompaction)
	case "trim":
		_, err = handle.Trim(ctx, parseNumber(rest[0]))
	case "clear-epoch":
		err = handle.ClearEpoch(ctx, parseNumber(rest[0]))
	case "copy":
		err = copyRecords(ctx, handle, client.Stream(*basin, rest[0]))
	case "delete":
		err = handle.Delete(ctx)
	case "ensure-consumer":
		err = client.EnsureConsumer(ctx, *basin, name, rest[0], true)
	case "delete-consumer":
		err = client.DeleteConsumer(ctx, *basin, name)
	default:
		err = fmt.Errorf("invalid command %q", verb)
	}
	return err
}

func names[Item any](listing iter.Seq2[Item, error], name func(Item) string) (found []any, _ error) {
	for item, err := range listing {
		if err != nil {
			return nil, err
		}
		found = append(found, name(item))
	}
	return found, nil
}

// seqNums returns the sequence numbers of the records that are not commands.
func seqNums(records iter.Seq2[millrace.Record, error]) (found []any, _ error) {
	for record, err := range records {
		if err != nil {
			return nil, err
		}
		if len(record.Headers) == 0 || len(record.Headers[0].Name) > 0 {
			found = append(found, record.SeqNum)
		}
	}
	return found, nil
}

func ensureStream(ctx context.Context, client *millrace.Client, handle *millrace.Stream, models []string) error {
	if len(models) == 0 {
		return handle.Ensure(ctx)
	}
	config, err := client.Stream(*basin, models[0]).Config(ctx)
	if err != nil {
		return err
	}
	return handle.EnsureWith(ctx, config.Proto())
}

func copyRecords(ctx context.Context, from, to *millrace.Stream) error {
	var records []millrace.Record
	for record, err := range from.Read(ctx, millrace.ReadOptions{}) {
		if err != nil {
			return err
		}
		records = append(records, record)
	}
	_, err := to.Append(ctx, records...)
	return err
}

func seekRequest(name string, words []string) *millracepb.SeekConsumerRequest {
	request := &millracepb.SeekConsumerRequest{Basin: *basin, Consumer: name}
	switch kind, number, _ := strings.Cut(words[0], "="); kind {
	case "timestamp":
		request.Target = &millracepb.SeekConsumerRequest_Timestamp{Timestamp: parseNumber(number)}
	case "seq_num":
		request.Target = &millracepb.SeekConsumerRequest_SeqNum{SeqNum: parseNumber(number)}
	case "now":
		request.Target = &millracepb.SeekConsumerRequest_To{To: millracepb.ConsumerStart_CONSUMER_START_NOW}
	default:
		request.Target = &millracepb.SeekConsumerRequest_To{To: millracepb.ConsumerStart_CONSUMER_START_EARLIEST}
	}
	if len(words) > 1 {
		request.Stream = &words[1]
	}
	if len(words) > 2 {
		request.IfPosition = pointerTo(parseNumber(words[2]))
	}
	return request
}

func parseNumber(text string) uint64 {
	number, err := strconv.ParseUint(text, 10, 64)
	if err != nil {
		log.Fatal(err)
	}
	return number
}

func pointerTo[T any](value T) *T { return &value }
