//go:build !linux

package fairshare

import "syscall"

// measureSocket reports every socket as closed. Only nodes, which run on Linux, have tenants.
func measureSocket(syscall.Conn) (usage socketUsage, open bool) { return socketUsage{}, false }

func machineTCPBytes() int { return 0 }

func resetsOnClose(syscall.Conn) bool { return false }

func hasUnsent(syscall.Conn) bool { return false }

func hasReceivedFIN(syscall.Conn) bool { return false }

func lockReadBuffer(syscall.Conn, bool) {}

func limitUnsent(syscall.Conn) {}

func duplicate(syscall.Conn) tcpConn { return nil }
