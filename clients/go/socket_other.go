//go:build !linux

package millrace

import (
	"context"
	"net"
)

func limitUnsentBytes(net.Conn) {}

// steeringDialer returns nil, so that the client ignores the hints about workers.
func steeringDialer(worker) func(context.Context, string) (net.Conn, error) { return nil }
