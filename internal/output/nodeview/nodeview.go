// Package nodeview describes a node with the states and text that both the CLI and the console show.
package nodeview

import (
	"cmp"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"trivet/internal/feature"
	"trivet/internal/output/render"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// DefaultGrace is the default time for connections to finish in a drain. It matches the
// termination grace period of Kubernetes pods.
const DefaultGrace = 30 * time.Second

// View is the output form of a node.
type View struct {
	Name         string     `json:"name"`
	Connected    bool       `json:"connected"`
	AgentState   string     `json:"agentState,omitempty"` // of an upstream Tricorder agent
	PodUID       string     `json:"podUid,omitempty"`
	Drain        string     `json:"drain,omitempty"`
	Version      string     `json:"version,omitempty"`
	StealBackend string     `json:"stealBackend"`
	Kernel       string     `json:"kernel,omitempty"`
	BootID       string     `json:"bootId,omitempty"`
	Carriers     string     `json:"carrierAddress,omitempty"`
	Workloads    uint32     `json:"workloads"`
	Pods         uint32     `json:"pods"`
	ReportedAt   *time.Time `json:"reportedAt,omitempty"`
	// ConnectionUnknown is set if Connected is false only because the servers have no leader.
	ConnectionUnknown bool `json:"connectionUnknown,omitempty"`
	// MissingFeatures says what the node lacks for each feature that cannot work there.
	MissingFeatures map[string]string `json:"missingFeatures,omitempty"`
}

// New converts a node to its output form.
func New(n *operatorv1.Node) View {
	v := View{
		Name: n.GetName(), Connected: n.GetConnected(), Drain: describeDrain(n.GetDrain()), Version: n.GetVersion(),
		StealBackend: n.GetStealBackend(), MissingFeatures: n.GetMissingFeatures(), Kernel: n.GetKernel(), BootID: n.GetBootId(),
		Carriers: n.GetCarrierAddress(), Workloads: n.GetWorkloads(), Pods: n.GetPods(), ReportedAt: render.OptionalTime(n.GetReportedAt()),
		ConnectionUnknown: n.GetConnectionUnknown(),
	}
	if agent := n.GetUpstreamAgent(); agent != nil {
		v.AgentState, v.PodUID = agent.GetState().String(), agent.GetPodUid()
	}
	return v
}

// Columns defines the node table.
var Columns = []render.Column[View]{
	{Name: "NODE", Value: func(n View) string { return n.Name }},
	{Name: "CONNECTED", Value: func(n View) string {
		if n.ConnectionUnknown {
			return "not known (no leader)"
		}
		if state := cmp.Or(n.AgentState, n.Drain); state != "" {
			return render.YesNo(n.Connected) + " (" + state + ")"
		}
		return render.YesNo(n.Connected)
	}},
	{Name: "WORKLOADS", Value: func(n View) string { return strconv.Itoa(int(n.Workloads)) }},
	{Name: "PODS", Value: func(n View) string { return strconv.Itoa(int(n.Pods)) }},
	{Name: "VERSION", Value: func(n View) string { return n.Version }},
	{Name: "MISSING", Value: func(n View) string { return strings.Join(slices.Sorted(maps.Keys(n.MissingFeatures)), ", ") }},
	{Name: "DIRECT ADDRESS", Wide: true, Value: func(n View) string { return n.Carriers }},
	{Name: "KERNEL", Wide: true, Value: func(n View) string { return n.Kernel }},
	{Name: "INTERCEPTS WITH", Wide: true, Value: func(n View) string { return n.StealBackend }},
	{Name: "REASON", Wide: true, Value: func(n View) string { return strings.Join(feature.Summarize(n.MissingFeatures), "; ") }},
}

func describeDrain(d *operatorv1.NodeDrain) string {
	switch {
	case d == nil:
		return ""
	case d.GetComplete():
		return "drained"
	}
	return "draining"
}

// StoppedProcess is the container ID that a node reports for a program of its workloads file that
// does not run. An empty ID only means that the file names no process.
const StoppedProcess = "process://stopped"
