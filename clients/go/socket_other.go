//go:build !linux

package millrace

import "net"

func limitUnsentBytes(net.Conn) {}
