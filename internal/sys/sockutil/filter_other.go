//go:build !linux

package sockutil

import "net"

func refusePortZero(*net.TCPListener) error { return nil }

func detachFilter(*net.TCPConn) {}
