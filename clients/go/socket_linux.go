package millrace

import (
	"context"
	"net"
	"syscall"

	"golang.org/x/sys/unix"
)

const (
	unsentBytesMax     = 32 << 10
	portTriesPerWorker = 16
)

// limitUnsentBytes keeps the kernel from accepting megabytes at once, which would hide how fast the link carries them.
// It does not limit the bytes in flight. If it fails, as in some sandboxes, progress is only seen later.
func limitUnsentBytes(socket net.Conn) {
	tcp, ok := socket.(*net.TCPConn)
	if !ok {
		return
	}
	if raw, err := tcp.SyscallConn(); err == nil {
		raw.Control(func(descriptor uintptr) {
			unix.SetsockoptInt(int(descriptor), unix.IPPROTO_TCP, unix.TCP_NOTSENT_LOWAT, unsentBytesMax)
		})
	}
}

// steeringDialer returns a dialer whose source port selects the worker. Without such a port, it uses any.
func steeringDialer(to worker) func(context.Context, string) (net.Conn, error) {
	dialer := net.Dialer{Control: func(network, _ string, socket syscall.RawConn) error {
		family := unix.AF_INET
		if network == "tcp6" {
			family = unix.AF_INET6
		}
		return socket.Control(func(descriptor uintptr) {
			if source := findSourcePort(family, to); source != nil {
				unix.Bind(int(descriptor), source)
			}
		})
	}}
	return func(ctx context.Context, address string) (net.Conn, error) {
		return dialer.DialContext(ctx, "tcp", address)
	}
}

// findSourcePort lets the system assign ports until one fits. That respects its range of ports, and its reserved ones.
func findSourcePort(family int, to worker) unix.Sockaddr {
	for range portTriesPerWorker * to.workersCount {
		address, port := freePort(family)
		if address == nil || to.isSelectedBy(port) {
			return address
		}
	}
	return nil
}

// freePort returns the wildcard address with a port that was free, or nil.
func freePort(family int) (unix.Sockaddr, int) {
	socket, err := unix.Socket(family, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, 0
	}
	defer unix.Close(socket)
	var wildcard unix.Sockaddr = &unix.SockaddrInet4{}
	if family == unix.AF_INET6 {
		wildcard = &unix.SockaddrInet6{}
	}
	if unix.Bind(socket, wildcard) != nil {
		return nil, 0
	}
	switch bound, _ := unix.Getsockname(socket); bound := bound.(type) {
	case *unix.SockaddrInet4:
		return bound, bound.Port
	case *unix.SockaddrInet6:
		return bound, bound.Port
	}
	return nil, 0
}
