package tunnel

import "net"

// socketState reports nothing, because Winsock does not expose the send queue.
func socketState(net.Conn) (queued int, disconnected bool) { return 0, false }
