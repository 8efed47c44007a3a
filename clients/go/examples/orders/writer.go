package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net"
	"net/http"
	"regexp"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	millrace "millrace.example/clients/go"
)

var (
	validName   = regexp.MustCompile(`^[\w-]{1,64}$`)
	validAmount = regexp.MustCompile(`^-?\d{1,9}$`)
)

// A writer takes orders while it holds the lease.
type writer struct {
	client *millrace.Client
	// The generation of the lease, or 0 in a standby.
	epoch    atomic.Uint64
	accounts sync.Map
}

func serve(ctx context.Context, client *millrace.Client, address string) error {
	listener, err := net.Listen("tcp", address)
	if err != nil {
		return err
	}
	w := &writer{client: client}
	http.HandleFunc("PUT /accounts/{account}/orders/{order}", w.handle)
	failures := make(chan error, 2)
	go func() { failures <- http.Serve(listener, nil) }()
	go func() { failures <- w.holdLease(ctx, address) }()
	return <-failures
}

// holdLease alternates between waiting for the lease and holding it. It returns only after a permanent error.
func (w *writer) holdLease(ctx context.Context, holder string) error {
	options := millrace.LeaseOptions{Holder: holder, Duration: 2 * time.Second, Wait: time.Minute}
	for {
		lease, err := w.client.Stream(basin, "writer").AcquireLease(ctx, options)
		if isTemporary(err) {
			continue
		} else if err != nil {
			return err
		}
		w.epoch.Store(lease.Generation())
		log.Println("active in epoch", lease.Generation())
		<-lease.Context().Done()
		w.epoch.Store(0)
		log.Println("standby:", context.Cause(lease.Context()))
	}
}

func isTemporary(err error) bool {
	failure, ok := errors.AsType[*millrace.Error](err)
	if !ok {
		return false
	}
	isLate := failure.Code == millrace.ErrLeaseLost || failure.Code == millrace.ErrTimeout
	return failure.Retryable || failure.Code == millrace.ErrLeaseHeld || isLate
}

func (w *writer) handle(response http.ResponseWriter, request *http.Request) {
	name := request.PathValue("account")
	orderID := request.PathValue("order")
	amountText := request.URL.Query().Get("amount")
	amount, err := strconv.ParseInt(amountText, 10, 32)
	areNamesValid := validName.MatchString(name) && validName.MatchString(orderID)
	if err != nil || !validAmount.MatchString(amountText) || !areNamesValid {
		http.Error(response, "invalid account, order or amount", http.StatusBadRequest)
		return
	}
	epoch := w.epoch.Load()
	if epoch == 0 {
		http.Error(response, "standby", http.StatusServiceUnavailable)
		return
	}
	ctx, cancel := context.WithTimeout(request.Context(), 2*time.Second)
	defer cancel()
	decision, err := w.account(name).place(ctx, epoch, orderID, amount)
	switch {
	case err != nil:
		http.Error(response, err.Error(), http.StatusServiceUnavailable)
	case decision.amount != amount:
		http.Error(response, "the order has another amount", http.StatusUnprocessableEntity)
	default:
		fmt.Fprintln(response, decision.outcome)
	}
}

func (w *writer) account(name string) *account {
	empty := &account{stream: w.client.Stream(basin, "accounts/"+name), orders: map[string]event{}}
	found, _ := w.accounts.LoadOrStore(name, empty)
	return found.(*account)
}
