package millrace

import (
	"testing"
	"time"
)

func TestPingBehindAnUploadGetsMoreTimeUnlessTheLinkIsKnownToBeFast(t *testing.T) {
	m := &monitor{silenceTime: time.Second}
	expectMs := func(want ...int64) {
		t.Helper()
		for index, bytes := range []int64{100, 64_000, 1_000_000} {
			if got := m.patience(bytes).Milliseconds(); got != want[index] {
				t.Errorf("%d ms behind %d bytes, want %d", got, bytes, want[index])
			}
		}
	}
	expectMs(500, 4000, 10_000)
	m.recordResponse(1_000_000, 5*time.Millisecond)
	m.recordResponse(100, 5*time.Millisecond)
	expectMs(500, 500, 1000)
	m.recordResponse(1_000_000, 400*time.Millisecond)
	expectMs(500, 4000, 10_000)
}
