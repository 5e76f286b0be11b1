package client

import (
	"maps"
	"strings"

	nodev1 "trivet/proto/trivet/node/v1"
	sessionv1 "trivet/proto/trivet/session/v1"
)

// InterceptState says whether an intercept receives traffic.
type InterceptState string

// States of an intercept.
const (
	// StateWaiting means that it waits for its pods or for a tunnel to their nodes.
	StateWaiting InterceptState = "waiting"
	// StateActive means that it receives the traffic of all pods without an Err.
	StateActive InterceptState = "active"
	// StateNoPods means that it is suspended until the workload has a pod to intercept.
	StateNoPods InterceptState = "no-pods"
	// StateEnded means that it has failed or was removed. See [Intercept.Err].
	StateEnded InterceptState = "ended"
)

// InterceptStatus describes an intercept at one moment. While the intercept is being
// recreated, only State is set.
type InterceptStatus struct {
	State InterceptState
	// ID is the ID that the manager assigned, and Session that of the owning session.
	ID, Session string
	// Namespace and Workload name the workload that the specification resolved to.
	Namespace, Workload string
	// Container is the container that is replaced and supplies Environment.
	Container string
	// NoReplicas is set in StateNoPods if the workload is meant to have no pods.
	NoReplicas bool
	// Ports starts with the main port.
	Ports []InterceptPort
	// Pods lists up to 1,000 of the running pods.
	Pods []InterceptPod
	// Environment holds the container's variables that the user may read, once a pod has
	// accepted the intercept.
	Environment map[string]string
	// APIPort is the port at which the container asks /consume-here, or 0. It is known once a
	// pod has accepted the intercept. See [Session.ServeAPI].
	APIPort int
}

// An InterceptPort is a port of the workload that leads to a local port.
type InterceptPort struct {
	// Name is the port's name in its Service or container, if it has one.
	Name string
	// Number is the container's port, and Local that of the local process.
	Number, Local int
	// Protocol is "TCP" or "UDP".
	Protocol string
	// Address is the HOST:PORT at which callers in the cluster reach the port, if it is known.
	Address string
	// IngressURL is a URL at which an Ingress leads to the port, if there is one.
	IngressURL string
}

// An InterceptPod is a pod of an intercepted workload.
type InterceptPod struct {
	Name, Node string
	// Err says why the pod does not redirect its traffic. It is nil if it does.
	Err error
	// Bypassing describes the pod's connections that the intercept does not get, or is empty.
	Bypassing string
}

// Status returns the current status, which belongs to the caller.
func (it *Intercept) Status() InterceptStatus {
	it.s.mu.Lock()
	defer it.s.mu.Unlock()
	info := it.info
	status := InterceptStatus{
		State: StateWaiting, ID: info.GetId(), Namespace: info.GetNamespace(), Workload: info.GetWorkload(),
		Container: info.GetContainer(), NoReplicas: info.GetNoReplicas(),
		Environment: maps.Clone(info.GetEnvironment()), APIPort: int(info.GetApiPort()),
	}
	switch {
	case it.stage.ended():
		status.State = StateEnded
	case it.stage == stageActive:
		status.State = StateActive
	case info.GetState() == sessionv1.Intercept_STATE_NO_PODS:
		status.State = StateNoPods
	}
	if info != nil {
		status.Session = it.s.id
	}
	for _, p := range info.GetPorts() {
		status.Ports = append(status.Ports, InterceptPort{
			Name: p.GetName(), Number: int(p.GetNumber()), Local: int(p.GetLocal()), Protocol: p.GetProtocol(), Address: p.GetAddress(),
			IngressURL: p.GetIngressUrl(),
		})
	}
	for _, p := range info.GetPods() {
		pod := InterceptPod{Name: p.GetName(), Node: p.GetNode()}
		if p.GetState() != nodev1.PodState_POD_STATE_INTERCEPTED {
			pod.Err = problemError(p.GetProblem())
		}
		pod.Bypassing = strings.Join(p.GetBypassing(), "; ")
		status.Pods = append(status.Pods, pod)
	}
	return status
}
