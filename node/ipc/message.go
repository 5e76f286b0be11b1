//go:build linux

package ipc

import (
	"encoding/json"
	"fmt"
	"strings"
	"time"

	"trivet/internal/health"
	"trivet/node/workload"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// kind identifies the type of a message.
type kind string

const (
	kindHello     kind = "hello"
	kindWelcome   kind = "welcome"
	kindAttach    kind = "attach"
	kindAttached  kind = "attached"
	kindDetach    kind = "detach"
	kindDetached  kind = "detached"
	kindHeartbeat kind = "heartbeat"
	kindPing      kind = "ping" // echoed by the supervisor
	kindBug       kind = "bug"
	kindStatus    kind = "status"
	// Requests whose response is written to a pipe.
	kindMetrics   kind = "metrics"
	kindInspect   kind = "inspect"
	kindProcesses kind = "processes"
	kindProfile   kind = "profile" // in both directions
	// Handover between traffic processes.
	kindReady      kind = "ready"
	kindActivate   kind = "activate"
	kindRetire     kind = "retire"
	kindRetired    kind = "retired"
	kindWithdraw   kind = "withdraw"
	kindReregister kind = "reregister"
	// All messages of a Peer.
	kindPeer kind = "peer"
	// The listener for direct client connections.
	kindListen    kind = "listen"
	kindListening kind = "listening"
)

// message is one packet.
type message struct {
	Kind kind `json:"kind"`
	// ID matches a response to its request.
	ID       uint64         `json:"id,omitempty"`
	Welcome  *Welcome       `json:"welcome,omitempty"`
	Attach   *AttachRequest `json:"attach,omitempty"`
	Attached *Attached      `json:"attached,omitempty"`
	Detach   string         `json:"detach,omitempty"`
	Status   *Status        `json:"status,omitempty"`
	// Profile is set for kindProfile.
	Profile *operatorv1.ProfileProcessRequest `json:"profile,omitempty"`
	// Bug and Stack are set for kindBug.
	Bug   health.Check `json:"bug,omitzero"`
	Stack string       `json:"stack,omitempty"`
	// Body is the value of Peer.Send. Packets without it carry leading descriptors.
	Body json.RawMessage `json:"body,omitempty"`
	// Error is set in the response to a failed request.
	Error string `json:"error,omitempty"`
}

// Welcome is the supervisor's handshake response. Only BootID, Crashes and Settings are set
// for children other than the traffic process.
type Welcome struct {
	// BootID changes when the node restarts, but not when another daemon takes it over.
	BootID string `json:"bootId"`
	// Backend names the default steal backend. Reason explains why it is not
	// sk_lookup.
	Backend string `json:"backend"`
	Reason  string `json:"reason,omitempty"`
	// AttachedPods lists the UIDs of pods attached for an earlier traffic process.
	AttachedPods []string `json:"attachedPods,omitempty"`
	// SharedHeartbeat is set if the message carries the heartbeat map. Otherwise the
	// child must call Client.Heartbeat.
	SharedHeartbeat bool `json:"sharedHeartbeat,omitempty"`
	// Process identifies this process among all traffic processes of the node.
	Process string `json:"process"`
	// Successor is set if another traffic process is active. This one must call
	// Client.Ready, and use Client.Heartbeat until Events.Activate.
	Successor bool `json:"successor,omitempty"`
	// Crashes describes the failures that preceded this process.
	Crashes Crashes `json:"crashes,omitzero"`
	// Settings is the node configuration, which is opaque to this package.
	Settings json.RawMessage `json:"settings"`
}

// Crashes counts a child's failures since it last ran for long enough to count as stable.
type Crashes struct {
	// Process is the [Welcome.Process] of the last one. Its sockets stay open while it waits for a stalled disk.
	Process string `json:"process,omitempty"`
	Count   int    `json:"count"`
	// LastExit describes the latest failure.
	LastExit string `json:"lastExit"`
	// Bug is set if that failure was a panic or a hang, as opposed to a signal or an error.
	Bug bool `json:"bug,omitempty"`
	// Pause is how long a traffic process must leave the pods to their applications before it starts
	// its actors, because its predecessors have hit one bug after another.
	Pause time.Duration `json:"pause,omitempty"`
}

// An AttachRequest identifies a pod to attach to.
type AttachRequest struct {
	UID string `json:"uid"`
	// Net locates the pod's network namespace.
	Net workload.Net `json:"net"`
	// ProxyAddrs are the listen addresses for the proxy backend, which is used if the
	// namespace cannot be entered.
	ProxyAddrs []string `json:"proxyAddrs,omitempty"`
	// ListenAddrs, if set, requests listeners inside Net and no backend. UID must then come
	// from ListenerKey.
	ListenAddrs []string `json:"listenAddrs,omitempty"`
}

// listenerPrefix starts the keys of ListenerKey.
const listenerPrefix = "listeners/"

// ListenerKey names the listeners at a port inside a pod, apart from the pod's backend.
func ListenerKey(uid string, ns workload.Net, port uint16) string {
	return fmt.Sprintf("%s%s/%v/%d", listenerPrefix, uid, ns.ID, port)
}

// SplitAttachments separates the UIDs of pods from the keys of ListenerKey.
func SplitAttachments(all []string) (pods, listeners []string) {
	for _, key := range all {
		if strings.HasPrefix(key, listenerPrefix) {
			listeners = append(listeners, key)
		} else {
			pods = append(pods, key)
		}
	}
	return pods, listeners
}

// Attached is the response to an AttachRequest. It carries the backend's
// descriptors: for the proxy backend, one listener per address.
type Attached struct {
	Backend string `json:"backend"`
}

// Status is the state of a traffic process.
type Status struct {
	// Connected reports whether the control stream to the manager is open.
	Connected bool `json:"connected"`
	// Warning describes a problem that does not affect readiness, if any.
	Warning string `json:"warning,omitempty"`
}

// Process describes one of the supervisor's children.
type Process struct {
	// Name is traffic, modules or debug. It is not unique during a handover.
	Name string `json:"name"`
	// PID is zero while the process waits to be restarted.
	PID int `json:"pid,omitempty"`
	// State is starting, running, draining or restarting.
	State string `json:"state"`
	// Restarts counts the failures of processes with this name since the supervisor
	// was started. LastExit describes the latest.
	Restarts int    `json:"restarts"`
	LastExit string `json:"lastExit,omitempty"`
	// Snapshot is the result of the child's inspector, or JSON null if it has none.
	// If the child did not respond, Error is set instead.
	Snapshot json.RawMessage `json:"snapshot,omitempty"`
	Error    string          `json:"error,omitempty"`
}
