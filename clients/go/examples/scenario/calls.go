package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log"
	"strings"
	"sync"

	millrace "millrace.example/clients/go"
)

// The key of a caller's token in its context.
type tokenKey struct{}

// The key of a call's ID in its context.
type callKey struct{}

// A call is an append or a producer that a command has started.
type call struct {
	id     string
	ctx    context.Context
	cancel context.CancelFunc
	// It is held while the call or its retry runs.
	mutex   sync.Mutex
	failure *millrace.Error
}

// A result describes the last record of a successful call.
type result struct {
	seqNum   uint64
	isRepeat bool
}

func newResult(ack millrace.Ack, err error) (result, error) {
	return result{seqNum: ack.End.SeqNum - 1, isRepeat: ack.IsRepeat}, err
}

// A dispatcher runs the commands of the mode `calls`.
type dispatcher struct {
	client  *millrace.Client
	handles map[[4]string]*millrace.Stream
	calls   map[string]*call
	running sync.WaitGroup
}

// runCalls starts a concurrent call for each command in the input.
func runCalls(ctx context.Context, client *millrace.Client) error {
	d := &dispatcher{client: client, handles: map[[4]string]*millrace.Stream{}, calls: map[string]*call{}}
	for lines := inputLines(); lines.Scan(); {
		for command := range strings.SplitSeq(lines.Text(), ";") {
			if words := strings.Fields(command); len(words) > 0 {
				d.dispatch(ctx, words[0], words[1], words[2:])
			}
		}
	}
	d.running.Wait()
	return nil
}

func (d *dispatcher) dispatch(ctx context.Context, verb, id string, arguments []string) {
	switch verb {
	case "append":
		d.startAppend(ctx, id, arguments)
	case "produce":
		conditions := parseConditions(parseOptions(arguments[2:]))
		d.start(ctx, id, func(ctx context.Context) (result, error) {
			seqNum, err := produceAll(ctx, d.client.Stream(*basin, arguments[0]), conditions, strings.Split(arguments[1], ","))
			return result{seqNum: seqNum}, err
		})
	case "cancel":
		d.calls[id].cancel()
	case "retry":
		d.running.Go(d.calls[id].retry)
	default:
		log.Fatalf("unknown command %s", verb)
	}
}

func parseOptions(words []string) map[string]string {
	options := map[string]string{}
	for _, option := range words {
		name, value, _ := strings.Cut(option, "=")
		options[name] = value
	}
	return options
}

func parseConditions(options map[string]string) millrace.Conditions {
	conditions := millrace.Conditions{Epoch: parseNumber(cmp.Or(options["epoch"], "0"))}
	if seqNum, ok := options["match"]; ok {
		conditions.MatchSeqNum = new(parseNumber(seqNum))
	}
	return conditions
}

func (d *dispatcher) startAppend(ctx context.Context, id string, arguments []string) {
	options := parseOptions(arguments[2:])
	handle := d.client.Stream(cmp.Or(options["basin"], *basin), arguments[0]).WithEncryptionKey(options["key"])
	if key := [4]string{options["basin"], arguments[0], options["key"], options["token"]}; options["handle"] != "new" {
		if d.handles[key] == nil {
			d.handles[key] = handle
		}
		handle = d.handles[key]
	}
	conditions := parseConditions(options)
	if token, ok := options["token"]; ok {
		ctx = context.WithValue(ctx, tokenKey{}, token)
	}
	d.start(ctx, id, func(ctx context.Context) (result, error) {
		record := millrace.Record{Body: []byte(arguments[1])}
		if key, ok := options["once"]; ok {
			return newResult(handle.AppendOnceIf(ctx, key, conditions, record))
		}
		return newResult(handle.AppendIf(ctx, conditions, record))
	})
}

func (d *dispatcher) start(ctx context.Context, id string, action func(context.Context) (result, error)) {
	ctx = context.WithValue(ctx, callKey{}, id)
	c := &call{id: id, ctx: ctx}
	ctx, c.cancel = context.WithCancel(ctx)
	d.calls[id] = c
	c.mutex.Lock()
	d.running.Go(func() {
		defer c.mutex.Unlock()
		c.report(action(ctx))
	})
}

func (c *call) retry() {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if c.failure == nil || !c.failure.CanRetry() {
		fmt.Println("failed", c.id, "no_effect no_retry")
		return
	}
	c.report(newResult(c.failure.Retry(c.ctx)))
}

func (c *call) report(stored result, err error) {
	switch {
	case stored.isRepeat:
		fmt.Println("ack", c.id, stored.seqNum, "repeat")
	case !errors.As(err, &c.failure):
		fmt.Println("ack", c.id, stored.seqNum)
	case errors.Is(err, context.Canceled):
		fmt.Println("cancelled", c.id)
	case c.failure.Code == millrace.ErrEpochMismatch:
		fmt.Println("failed", c.id, outcome(c.failure), string(c.failure.Code), c.failure.Detail.GetEpoch())
	default:
		log.Print(err)
		fmt.Println("failed", c.id, outcome(c.failure), string(c.failure.Code))
	}
}

// produceAll returns the sequence number of the last record.
func produceAll(
	ctx context.Context, handle *millrace.Stream, conditions millrace.Conditions, bodies []string,
) (uint64, error) {
	producer, err := handle.NewProducer(ctx, millrace.ProducerOptions{Conditions: conditions})
	if err != nil {
		return 0, err
	}
	var last millrace.Ticket
	for _, body := range bodies {
		if last, err = producer.Send(ctx, millrace.Record{Body: []byte(body)}); err != nil {
			break
		}
	}
	if err := errors.Join(producer.Close(ctx), err); err != nil {
		return 0, err
	}
	return last.Wait(ctx)
}
