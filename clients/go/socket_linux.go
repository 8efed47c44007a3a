package millrace

import (
	"net"

	"golang.org/x/sys/unix"
)

const unsentBytesMax = 32 << 10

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
