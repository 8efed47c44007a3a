// Command load makes the requests for `measure compare --counts`. That script builds it inside the Go client of
// each version, so it may use only what all compared versions have.
//
//	load MODE ENDPOINT BASIN STREAM COUNT [BATCH_SIZE...]
//
// COUNT is the number of records, which have 1 KiB each.
package main

import (
	"context"
	"crypto/rand"
	"fmt"
	"log"
	"os"
	"runtime"
	"strconv"
	"sync"

	millrace "millrace.example/clients/go"
)

const recordBytes = 1024

var (
	ctx   = context.Background()
	modes = map[string]func(count int){
		"batches": appendBatches, "bulk": produceBulk, "read": read,
		"unary": appendAlone, "session": produceAlone, "session-with-reader": produceWithReader,
	}
)

func main() {
	log.SetFlags(0)
	modes[os.Args[1]](must(strconv.Atoi(os.Args[5])))
}

// appendBatches appends one batch at a time, and takes the given sizes in turn.
func appendBatches(count int) {
	stream := open()
	records := randomRecords(1000)
	for count > 0 {
		for _, word := range os.Args[6:] {
			size := must(strconv.Atoi(word))
			must(stream.Append(ctx, records[:size]...))
			count -= size
		}
	}
}

// produceBulk keeps 16 groups of 128 records in flight, like the bulk write of `measure competitors`. It prints
// the bytes that the process allocates meanwhile.
func produceBulk(count int) {
	producer := newProducer()
	const writersCount = 16
	records := randomRecords(128)
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	var writers sync.WaitGroup
	for range writersCount {
		writers.Go(func() {
			for range count / writersCount / len(records) {
				var last millrace.Ticket
				for _, record := range records {
					last = must(producer.Send(ctx, record))
				}
				must(last.Wait(ctx))
			}
		})
	}
	writers.Wait()
	check(producer.Close(ctx))
	runtime.ReadMemStats(&after)
	fmt.Println(after.TotalAlloc - before.TotalAlloc)
}

func read(count int) {
	for _, err := range open().Read(ctx, millrace.ReadOptions{Count: uint64(count)}) {
		check(err)
		count--
	}
	if count != 0 {
		log.Fatalf("the read ended %d records early", count)
	}
}

func appendAlone(count int) {
	stream := open()
	records := randomRecords(1)
	for range count {
		must(stream.Append(ctx, records...))
	}
}

func produceAlone(count int) {
	produceEach(count, func() {})
}

// produceWithReader waits for the delivery of each record, so that the reader is always at the tail.
func produceWithReader(count int) {
	stream := open()
	start := millrace.FromSeqNum(must(stream.CheckTail(ctx)).SeqNum)
	delivered := make(chan error)
	go func() {
		for _, err := range stream.Read(ctx, millrace.ReadOptions{Start: start, Follow: true}) {
			delivered <- err
		}
	}()
	produceEach(count, func() { check(<-delivered) })
}

func produceEach(count int, afterEach func()) {
	producer := newProducer()
	record := randomRecords(1)[0]
	for range count {
		must(must(producer.Send(ctx, record)).Wait(ctx))
		afterEach()
	}
}

func newProducer() *millrace.Producer {
	return must(open().NewProducer(ctx, millrace.ProducerOptions{}))
}

// open returns the stream on a new client, which has its own connections.
func open() *millrace.Stream {
	return must(millrace.New(millrace.Config{Endpoints: os.Args[2:3]})).Stream(os.Args[3], os.Args[4])
}

func randomRecords(count int) []millrace.Record {
	records := make([]millrace.Record, count)
	for index := range records {
		records[index].Body = make([]byte, recordBytes)
		rand.Read(records[index].Body)
	}
	return records
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
