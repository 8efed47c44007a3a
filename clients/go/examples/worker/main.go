// Worker is the application of the guide docs/guides/failing-records.md. Each record is a job, whose body is the
// seconds that the job takes.
package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"os/signal"
	"syscall"
	"time"

	millrace "millrace.example/clients/go"
)

const basin = "jobs-basin"

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	// A second signal ends the process at once, even during a long job.
	context.AfterFunc(ctx, stop)
	if err := run(ctx); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context) error {
	client, err := millrace.New(millrace.Config{
		Endpoints: []string{cmp.Or(os.Getenv("S2_ACCOUNT_ENDPOINT"), "http://127.0.0.1:8080")},
		Token:     os.Getenv("S2_ACCESS_TOKEN"),
	})
	if err != nil {
		return err
	}
	defer client.Close()

	deadLetters := client.Stream(basin, "dead-letters")
	handler := func(ctx context.Context, batch millrace.Batch) error {
		if batch.Failures >= 3 {
			_, err := deadLetters.Append(ctx, batch.Records...)
			return err
		}
		for _, record := range batch.Records {
			if err := work(ctx, string(record.Body)); err != nil {
				return err
			}
			fmt.Printf("done %s #%d\n", batch.Stream, record.SeqNum)
		}
		return nil
	}
	options := millrace.RunOptions{Concurrency: 32, JobTimeMax: 10 * time.Minute}
	options.BatchRecordsMax = 1
	return client.Run(ctx, basin, "worker", handler, options)
}

func work(ctx context.Context, job string) error {
	if job == "busy" {
		return &millrace.RetryLater{Delay: 30 * time.Minute, Err: errors.New("the service is busy")}
	}
	duration, err := time.ParseDuration(job + "s")
	if err != nil {
		return err
	}
	select {
	case <-time.After(duration):
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}
