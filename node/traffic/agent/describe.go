//go:build linux

package agent

import (
	"context"
	"fmt"
	"strings"
	"time"

	"trivet/internal/actor"
	"trivet/node/traffic/forward"
	"trivet/node/traffic/steal"
	"trivet/node/traffic/upstreamagent"
	"trivet/node/workload"
	nodev1 "trivet/proto/trivet/node/v1"
)

// approvalDelay is how long a pod whose container is not running leaves the approval to
// other pods.
const approvalDelay = 3 * time.Second

// describe returns a review of each intercept in p that is in effect or has failed.
func (d *driver) describe(ctx context.Context, p plan) map[string]*nodev1.ReviewInterceptRequest {
	ctx, end := actor.Step(ctx, "describe intercepts")
	defer end()
	reviews := map[string]*nodev1.ReviewInterceptRequest{}
	exported := exports{}
	for id, planned := range p.routes {
		switch r := d.routes[id]; {
		case planned.mode == refused:
			reviews[id] = describeFailure(planned.refusal)
		case planned.mode != serve:
			// The pod neither serves nor refuses it, so there is nothing to report.
		case r.err != nil:
			reviews[id] = describeFailure(asRefusal(r.err))
		case d.overload == forward.KeepsPanicking && !r.Wiretap:
			reviews[id] = describeFailure(refusal{d.overload.Message, d.overload.Hint})
		case r.Replace && d.pause.result != nil:
			// A replacement is in effect only once the container is paused.
		case !d.deferApproval(r):
			reviews[id] = d.describeRoute(ctx, r, exported)
		}
	}
	return reviews
}

func describeFailure(r refusal) *nodev1.ReviewInterceptRequest {
	return &nodev1.ReviewInterceptRequest{State: nodev1.PodState_POD_STATE_FAILED, Message: r.message, Hint: r.hint}
}

// deferApproval reports whether the approval of r must wait. The first approval supplies the
// environment, which should not come from a pod that is stuck in a rollout.
func (d *driver) deferApproval(r *routeState) bool {
	c := findContainer(d.cfg.Pod, r.target().Container)
	stopped := c.Spec != nil && c.PID() <= 0
	left := time.Until(r.created.Add(approvalDelay))
	if !r.waiting || !stopped || left <= 0 {
		return false
	}
	d.retryAfter(left)
	return true
}

// exports holds the descriptions of a pod's containers for its reviews, by container name. The reviews share
// the values, which must not be modified.
type exports map[string]export

type export struct {
	container *nodev1.ContainerExport
	// warning describes the omitted values, if any.
	warning string
}

func (all exports) get(ctx context.Context, pod *workload.Pod, c workload.Container) export {
	e, found := all[c.Name]
	if !found {
		defer actor.AllowStall(ctx)() // for the container runtime, or the container's memory
		var err error
		e.container, err = exportContainer(pod, c, new(maxEnvironment))
		if err != nil {
			e.warning = err.Error()
		}
		all[c.Name] = e
	}
	return e
}

// describeRoute returns the review of a route that is in effect.
func (d *driver) describeRoute(ctx context.Context, r *routeState, exported exports) *nodev1.ReviewInterceptRequest {
	review := &nodev1.ReviewInterceptRequest{State: nodev1.PodState_POD_STATE_INTERCEPTED}
	if r.Wiretap {
		review.Bypassing = d.describeUnread(r)
	} else if m := d.movers[r.Port]; m != nil {
		review.Bypassing = *m.bypassing.Load()
	}
	if cause := d.pod.Unreadable(r.Port); cause != "" && r.ReadsRequests() {
		review.Bypassing = fmt.Sprintf("all connections, because port %d %s", r.Port.Number, cause)
	}
	if d.ports[r.Port].isUnheard() && !r.Wiretap {
		review.Bypassing = fmt.Sprintf("all connections, because nothing listens on port %d", r.Port.Number)
	}
	pod := d.cfg.Pod
	container := findContainer(pod, r.target().Container)
	if r.waiting {
		e := exported.get(ctx, pod, container)
		review.Container = e.container
		if e.warning != "" {
			d.pod.Warn(r.Target, forward.Warning{Message: e.warning, Hint: "set the missing variables locally"})
			// A short command can exit before that warning arrives.
			review.EnvironmentWarning = e.warning
		}
	}
	review.Message = strings.Join(d.listNotes(r, container), "; ")
	return review
}

// listNotes returns the parts of the message in the review of a route to container.
func (d *driver) listNotes(r *routeState, container workload.Container) []string {
	pod := d.cfg.Pod
	notes := []string{fmt.Sprintf("confirmed by node %s (%s)", d.cfg.Node, d.pod.Backend.Name())}
	if r.Port.Protocol == steal.TCP && !r.Wiretap {
		if err := d.pod.Backend.CheckSourceIP(); err != nil {
			notes = append(notes, err.Error())
		}
	}
	if r.existingNote != "" {
		notes = append(notes, r.existingNote)
	}
	// Without a carrier, this message is the only way to tell the client anything.
	if r.Transport == forward.GRPCTunnel {
		if upstreamagent.SFTPPort(pod) == 0 && len(container.Volumes()) > 0 {
			notes = append(notes, "volumes are not mounted: the pod has no address of its own")
		}
		for _, w := range d.pod.Warnings(r.Intercept) {
			notes = append(notes, w.String())
		}
	}
	return notes
}
