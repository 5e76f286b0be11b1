//go:build linux

// Package sockdiag lists and destroys the TCP sockets of a network namespace with
// sock_diag(7). Its functions are safe for concurrent use and need CAP_NET_ADMIN.
package sockdiag
