package main

import (
	"context"
	"errors"
	"sync"

	millrace "millrace.example/clients/go"
)

// An account is the result of its stream's records before next. It may be out of date, but it is never wrong.
type account struct {
	stream *millrace.Stream

	mutex   sync.Mutex
	next    uint64
	balance int64
	orders  map[string]event
}

// place returns the stored decision on an order. After an error, the order may be stored or not.
func (a *account) place(ctx context.Context, epoch uint64, orderID string, amount int64) (event, error) {
	a.mutex.Lock()
	defer a.mutex.Unlock()
	for {
		if earlier, ok := a.orders[orderID]; ok {
			return earlier, nil
		}
		decision := decide(a.balance, orderID, amount)
		conditions := millrace.Conditions{Epoch: epoch, MatchSeqNum: new(a.next)}
		ack, err := a.stream.AppendOnceIf(ctx, orderID, conditions, millrace.Record{Body: decision.body()})
		switch {
		case err == nil && !ack.IsRepeat:
			a.apply(ack.Start.SeqNum, decision)
		case err == nil, errors.Is(err, millrace.ErrSeqNumMismatch), errors.Is(err, millrace.ErrIdempotencyKeyConflict):
			// The stream has records that this process has not seen.
			if err := a.catchUp(ctx); err != nil {
				return event{}, err
			}
		default:
			return event{}, err
		}
	}
}

func (a *account) catchUp(ctx context.Context) error {
	tail, err := a.stream.CheckTail(ctx)
	if err != nil {
		return err
	}
	for record, err := range a.stream.Read(ctx, millrace.ReadOptions{Start: millrace.FromSeqNum(a.next)}) {
		if err != nil {
			return err
		}
		if record.IsCommand() {
			continue
		}
		stored, err := parseEvent(record.Body)
		if err != nil {
			return err
		}
		a.apply(record.SeqNum, stored)
	}
	// A restore skips sequence numbers, so the tail need not follow the last record.
	a.next = max(a.next, tail.SeqNum)
	return nil
}

func (a *account) apply(seqNum uint64, stored event) {
	a.next = seqNum + 1
	a.balance += stored.change()
	a.orders[stored.orderID] = stored
}
