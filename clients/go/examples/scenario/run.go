package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"regexp"
	"slices"
	"strconv"
	"syscall"
	"time"

	millrace "millrace.example/clients/go"
)

var (
	concurrency       = flag.Int("concurrency", 1, "number of handlers that run at the same time")
	recordMs          = flag.Int("record-ms", 0, "milliseconds for which the handler sleeps for each record")
	commitTimeoutSecs = flag.Int("commit-timeout-secs", 0, "seconds after which an uncommitted event fails")
	jobSecs           = flag.Int("job-secs", 0, "seconds after which a handler is cancelled")
	name              = flag.String("name", "", "name of the member")
	batchRecordsMax   = flag.Int("batch-records-max", 0, "maximum number of records in a batch")
	gate              = flag.String("gate", "", "file for which the record gate:MS waits")
)

var (
	errScripted    = errors.New("scripted failure")
	commandPattern = regexp.MustCompile(`^(fail|retry|panic|crash|sleep|gate):(\d+)(?::(\d+))?$`)
)

// A command is a record that controls the handler. docs/contributors/client-rules.md lists them.
type command struct {
	word            string
	number, delayMs int
}

// run handles a consumer's records until the input ends or SIGTERM arrives.
func run(ctx context.Context, client *millrace.Client) error {
	ctx, stop := signal.NotifyContext(untilInputEnds(ctx), syscall.SIGTERM)
	defer stop()
	options := millrace.RunOptions{Concurrency: *concurrency, JobTimeMax: time.Duration(*jobSecs) * time.Second}
	options.MemberName = *name
	options.BatchRecordsMax = *batchRecordsMax
	options.CommitTimeout = time.Duration(*commitTimeoutSecs) * time.Second
	fmt.Println("ready")
	return client.Run(ctx, *basin, *consumer, handle, options)
}

func handle(ctx context.Context, batch millrace.Batch) error {
	if batch.Missed > 0 {
		fmt.Println("missed", batch.Stream, batch.Missed, len(batch.Records))
		if batch.Stream == "fail" {
			return errScripted
		}
	}
	for _, record := range batch.Records {
		scripted := parseCommand(record.Body)
		if scripted.word != "" {
			fmt.Println("start", batch.Stream, record.SeqNum, batch.Attempt, time.Now().UnixMilli(),
				cmp.Or(batch.RetryCause, "none"), len(batch.Records), batch.Failures, string(record.Body))
		}
		if err := sleep(ctx, *recordMs); err != nil {
			return err
		}
		if err := scripted.obey(ctx, batch.Attempt); err != nil {
			return err
		}
		fmt.Println("record", batch.Stream, record.SeqNum, batch.Attempt, time.Now().UnixMilli(), string(record.Body))
	}
	return nil
}

// parseCommand returns the zero value for an ordinary record.
func parseCommand(body []byte) command {
	match := commandPattern.FindSubmatch(body)
	if match == nil {
		return command{}
	}
	number, _ := strconv.Atoi(string(match[2]))
	delayMs, _ := strconv.Atoi(string(match[3]))
	return command{string(match[1]), number, delayMs}
}

func (c command) obey(ctx context.Context, attempt int) error {
	if c.word == "sleep" {
		return sleep(ctx, c.number)
	}
	if c.word == "gate" {
		return waitForGate(ctx, c.number)
	}
	if attempt > c.number {
		return nil
	}
	switch c.word {
	case "fail":
		return errScripted
	case "retry":
		return &millrace.RetryLater{Delay: time.Duration(c.delayMs) * time.Millisecond, Err: errScripted}
	case "panic":
		panic("scripted panic")
	case "crash":
		os.Exit(3)
	}
	return nil
}

// mustFail reports whether the mode subscribe must fail an event.
func mustFail(event millrace.Event) bool {
	return slices.ContainsFunc(event.Records, func(record millrace.Record) bool {
		scripted := parseCommand(record.Body)
		return scripted.word == "fail" && event.Attempt <= scripted.number
	})
}

func waitForGate(ctx context.Context, intervalMs int) error {
	for {
		if _, err := os.Stat(*gate); err == nil {
			return nil
		}
		if err := sleep(ctx, intervalMs); err != nil {
			return err
		}
	}
}

func sleep(ctx context.Context, ms int) error {
	if ms == 0 {
		return nil
	}
	select {
	case <-time.After(time.Duration(ms) * time.Millisecond):
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}
