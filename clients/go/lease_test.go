package millrace

import (
	"context"
	"errors"
	"sync"
	"testing"
	"time"

	"millrace.example/clients/go/millracepb"
)

// A scriptedLeases fails acquisitions with the errors in its script, and grants all others.
type scriptedLeases struct {
	millracepb.UnimplementedLeaseServiceServer

	mutex    sync.Mutex
	script   []error
	requests []*millracepb.AcquireLeaseRequest
	// The time that each acquisition takes.
	delay time.Duration
}

func (s *scriptedLeases) AcquireLease(
	_ context.Context, request *millracepb.AcquireLeaseRequest,
) (*millracepb.AcquireLeaseResponse, error) {
	time.Sleep(s.delay)
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if s.requests = append(s.requests, request); len(s.requests) <= len(s.script) {
		return nil, s.script[len(s.requests)-1]
	}
	return &millracepb.AcquireLeaseResponse{Token: "token", Lease: &millracepb.Lease{Generation: 17}}, nil
}

func (s *scriptedLeases) RenewLease(
	context.Context, *millracepb.RenewLeaseRequest,
) (*millracepb.RenewLeaseResponse, error) {
	return nil, refusal(ErrLeaseLost, true, false)
}

var leaseHeld = refusal(ErrLeaseHeld, true, false)

func TestRequestsOfOneAcquisitionShareAnAttemptID(t *testing.T) {
	server := &scriptedServer{leases: scriptedLeases{script: []error{leaseHeld, lostResponse}}}
	server.featureLevel.Store(keysFeatureLevel)
	stream := server.stream(t)
	for range 2 {
		lease, err := stream.AcquireLease(t.Context(), LeaseOptions{Duration: time.Hour, Wait: time.Hour})
		must(t, err)
		expect(t, lease.Generation(), 17)
	}
	requests := server.leases.requests
	for _, request := range requests[:3] {
		expect(t, request.AttemptId, requests[0].AttemptId)
		expect(t, request.WaitMs, uint64(leaseRequestWaitMax.Milliseconds()))
	}
	expect(t, requests[3].AttemptId != requests[0].AttemptId, true)
}

func TestAcquisitionBelowTheFeatureLevelIsRepeatedWithoutAnID(t *testing.T) {
	server := &scriptedServer{leases: scriptedLeases{script: []error{lostResponse, leaseHeld}}}
	_, err := server.stream(t).AcquireLease(t.Context(), LeaseOptions{Duration: time.Hour})
	expect(t, errors.Is(err, ErrLeaseHeld) && errors.Is(err, ErrOutcomeUnknown), true)
	expect(t, server.leases.requests[0].AttemptId, "")
}

func TestLateGrantIsRenewedBeforeItIsReturned(t *testing.T) {
	const duration = 900 * time.Millisecond
	server := &scriptedServer{leases: scriptedLeases{delay: duration / 2}}
	lease, err := server.stream(t).AcquireLease(t.Context(), LeaseOptions{Duration: duration})
	expect(t, lease == nil && errors.Is(err, ErrOutcomeUnknown), true)
}
