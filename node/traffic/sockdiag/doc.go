// Package sockdiag asks the kernel about the TCP sockets of a pod, and ends
// connections there (the kernel's sock_diag interface).
//
// Every function visits the pod's network namespace for the time of the call and
// keeps nothing. They may be called from any goroutine, need CAP_NET_ADMIN, and
// return errors that say what was asked.
//
//	open, err := sockdiag.Connections(ns, 8080)
//	for _, s := range open {
//		if s.Idle() > time.Minute {
//			err = sockdiag.Destroy(ns, s)
//		}
//	}
package sockdiag
