package millrace

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"
)

func fillGroup(t *testing.T, a *admission, group uint64) (last permit) {
	for range groupEntriesMax {
		var failure *Error
		last, failure = a.admit(t.Context(), group, time.Minute)
		expect(t, failure, nil)
	}
	return last
}

func TestAppendWaitsUnsentOnlyIfItsOwnGroupIsFull(t *testing.T) {
	stream := (&scriptedServer{}).stream(t)
	fillGroup(t, stream.route.client.admission, 1)
	_, err := stream.Append(t.Context(), Record{})
	must(t, err)
	fillGroup(t, stream.route.client.admission, 0)
	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	_, err = stream.Append(ctx, Record{})
	expect(t, errors.Is(err, ErrNoEffect), true)
}

func TestStalledGroupsLeaveEachGroupItsReservedSlots(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := newAdmission()
		var admittedCounts [6]int
		for group := range admittedCounts {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			for ctx.Err() == nil {
				if _, failure := a.admit(ctx, uint64(group), time.Minute); failure == nil {
					admittedCounts[group]++
				}
			}
			cancel()
		}
		expect(t, admittedCounts, [6]int{1024, 1024, 1024, 1024, 80, 16})
	})
}

// stallLocates starts more locates in the basin "stalled" than can be in flight. None gets a result.
func stallLocates(t *testing.T, a *admission) {
	for range 3 * sharedLocateSlotsCount {
		go a.admitLocate(t.Context(), "stalled", true, time.Minute)
	}
	synctest.Wait()
}

func TestStalledLocatesDelayNoneInAnotherBasin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := newAdmission()
		stallLocates(t, a)
		startedAt := time.Now()
		for _, isFirst := range []bool{true, false} {
			_, failure := a.admitLocate(t.Context(), "healthy", isFirst, time.Minute)
			expect(t, failure, nil)
		}
		expect(t, time.Since(startedAt), 0)
		expect(t, len(a.shared), 0)
	})
}

func TestNewLocatesOvertakeTheBacklogOfTheirBasin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := newAdmission()
		stallLocates(t, a)
		overtake := func() time.Duration {
			startedAt := time.Now()
			admitted, failure := a.admitLocate(t.Context(), "stalled", true, time.Minute)
			expect(t, failure, nil)
			admitted.release(nil)
			return time.Since(startedAt)
		}
		expect(t, overtake(), expressHoldMax)
		time.Sleep(2 * expressWaitMax)
		for range 100 {
			expect(t, overtake(), 0)
		}

		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()
		_, failure := a.admitLocate(ctx, "stalled", false, time.Minute)
		expect(t, failure.Code, ErrTimeout)
	})
}

func TestQueuedEntryExpiresOnlyWithoutProgress(t *testing.T) {
	timeout := attemptError(errTimeout, true)
	for _, last := range []*Error{nil, timeout} {
		synctest.Test(t, func(t *testing.T) {
			a := newAdmission()
			ahead := fillGroup(t, a, 0)
			ahead.record(timeout)
			time.AfterFunc(time.Hour, func() { ahead.release(last) })
			_, failure := a.admit(t.Context(), 0, time.Minute)
			expect(t, failure != nil && failure.NoEffect, last != nil)
		})
	}
}

func TestTimeoutCountsOnlyTheResultsOfEntriesAhead(t *testing.T) {
	for delay, wantExpired := range map[time.Duration]bool{0: false, 2 * time.Second: true} {
		synctest.Test(t, func(t *testing.T) {
			a := newAdmission()
			own := fillGroup(t, a, 0)
			expired := make(chan struct{}, 1)
			w := watchdog{conn: &connection{}, onExpiry: func() { expired <- struct{}{} }}
			w.isExtended = own.isBacklogMoving
			w.start(attemptTimeoutMin, transfer{})
			time.Sleep(delay)
			others := fillGroup(t, a, 1)
			for range 60 {
				others.release(nil)
				time.Sleep(time.Second)
			}
			expect(t, len(expired) == 1, wantExpired)
			<-expired
		})
	}
}
