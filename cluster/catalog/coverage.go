//go:build linux

package catalog

import (
	"slices"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/fsm"
	"trivet/internal/errs"
	"trivet/internal/feature"
	commandv1 "trivet/proto/trivet/command/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// ReasonNotServed is the reason of the error for a pod whose traffic trivet cannot see.
const ReasonNotServed = "POD_NOT_SERVED"

// maxUnservedPods bounds the pods that a response names for one workload.
const maxUnservedPods = 10

// A Coverage decides which pods trivet can serve. Every command that says so asks it.
type Coverage struct {
	Root    *fsm.Root
	Catalog Catalog
}

// IsSupportedRuntime reports whether trivet may work on a node whose container runtime is as in [Catalog.RuntimeOf].
func IsSupportedRuntime(runtime string) bool {
	return runtime == "" || strings.HasPrefix(runtime, "containerd:")
}

// CheckPod returns why trivet cannot serve a pod until the pod or the installation changes, or nil.
// A node that is down or drained is no such reason.
func (c Coverage) CheckPod(pod *commandv1.Pod) *errs.Error {
	refuse := func(format string, args ...any) *errs.Error {
		return errs.New(codes.FailedPrecondition, ReasonNotServed, "pod %s "+format, append([]any{pod.GetName()}, args...)...)
	}
	_, registered := c.Root.Node(pod.GetNode())
	switch sandbox, runtime := c.Root.SandboxOf(pod), c.Catalog.RuntimeOf(pod.GetNode()); {
	case pod.GetSidecar():
		return nil // a Telepresence sidecar serves it from the inside
	case sandbox != "":
		return refuse("%s", feature.DescribeSandbox(sandbox)).WithHint("run a replica of the workload without that runtime")
	case !IsSupportedRuntime(runtime):
		return refuse("is on node %s, whose container runtime is %s, and trivet needs containerd", pod.GetNode(), runtime).
			WithHint("run a replica of the workload on a node with containerd")
	case !registered:
		return refuse("is on node %s, which does not run trivet", pod.GetNode()).
			WithHint("if the node is new, try again in a minute; otherwise the installation leaves it out, or its trivet pod cannot start")
	}
	return nil
}

// CheckPods returns an error if some of pods run, and [Coverage.CheckPod] refuses all of those.
func (c Coverage) CheckPods(pods []*commandv1.Pod) (first *errs.Error) {
	for _, pod := range pods {
		if !fsm.ExpectsAgent(pod) {
			continue
		}
		err := c.CheckPod(pod)
		if err == nil {
			return nil
		}
		if first == nil {
			first = err
		}
	}
	return first
}

// ListUnserved returns those of the running pods that [Coverage.CheckPod] refuses or whose node is
// not connected, or nil if there are none.
func (c Coverage) ListUnserved(pods []*commandv1.Pod, connected func(node string) bool) *operatorv1.UnservedPods {
	var refused, disconnected []*operatorv1.UnservedPod
	for _, pod := range pods {
		switch err := c.CheckPod(pod); {
		case !fsm.ExpectsAgent(pod), pod.GetSidecar():
			// It needs no node yet, or never.
		case err != nil:
			refused = append(refused, &operatorv1.UnservedPod{Name: pod.GetName(), Message: err.Message})
		case !connected(pod.GetNode()):
			disconnected = append(disconnected, &operatorv1.UnservedPod{
				Name: pod.GetName(), Disconnected: true,
				Message: "pod " + pod.GetName() + " is on node " + pod.GetNode() + ", where trivet is not connected",
			})
		}
	}
	all := slices.Concat(refused, disconnected)
	if len(all) == 0 {
		return nil
	}
	return &operatorv1.UnservedPods{Count: uint32(len(all)), Pods: all[:min(len(all), maxUnservedPods)]}
}
