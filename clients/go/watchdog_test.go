package millrace

import (
	"math"
	"slices"
	"testing"
	"time"
)

func TestOnlyBytesOfTheAwaitedMessageExtendATimeout(t *testing.T) {
	const mib = 1 << 20
	steady := slices.Repeat([]int64{mib / 32}, 1000)
	for name, row := range map[string]struct {
		expectedBytes int64
		bytesEachStep []int64
		wantSeconds   float64
	}{
		"the buffers of a frozen node": {8 * mib, []int64{mib, 100, 100}, 4},
		"a large message":              {mib, steady, 32 + 10},
		"a small message":              {100, steady, 4},
		"an endless message":           {math.MaxInt64, steady, 299 + 10},
	} {
		countdown := newCountdown(4 * time.Second)
		for _, bytes := range slices.Concat(row.bytesEachStep, make([]int64, 20)) {
			if countdown.remaining > 0 {
				countdown.step(bytes, row.expectedBytes)
			}
		}
		if countdown.elapsed.Seconds() != row.wantSeconds {
			t.Errorf("%s: expired after %v", name, countdown.elapsed)
		}
	}
}
