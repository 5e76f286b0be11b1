// Package heartbeat sends the traffic process's heartbeat as long as all its accept
// loops, its forwarder and its stolen connections make progress.
//
// If one stalls, the heartbeat stops: new connections go to the applications,
// and a second later the supervisor restarts the process, unless that is only slow.
// The time in which a loop waits for its socket
// is no stall, because a pod can prolong it.
package heartbeat
