package main

import "fmt"

// An event is the decision on one order. Its record has a body such as "accepted order-7 -30".
type event struct {
	outcome string
	orderID string
	// A positive amount is a deposit, and a negative one is a purchase.
	amount int64
}

// decide uses no clock and no random number, so every writer makes the same record from the same balance.
func decide(balance int64, orderID string, amount int64) event {
	if balance+amount < 0 {
		return event{"declined", orderID, amount}
	}
	return event{"accepted", orderID, amount}
}

func parseEvent(body []byte) (event, error) {
	var e event
	if _, err := fmt.Sscan(string(body), &e.outcome, &e.orderID, &e.amount); err != nil {
		return e, fmt.Errorf("invalid event %q: %w", body, err)
	}
	return e, nil
}

func (e event) body() []byte { return fmt.Appendf(nil, "%s %s %d", e.outcome, e.orderID, e.amount) }

// change returns the event's effect on the balance.
func (e event) change() int64 {
	if e.outcome == "accepted" {
		return e.amount
	}
	return 0
}
