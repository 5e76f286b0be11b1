//go:build linux

package chaos

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"trivet/test/kit/fault"
	"trivet/test/kit/strict"
)

// aimAtActor sets r.actor to one of the leader if that is the target, and otherwise to one of the node.
func (r *run) aimAtActor(k faultKind, step *Step) {
	// This suite lets no connection break. The matrix in test/system has the other actors of a node.
	process, kinds := "traffic", []string{"forwarder", "control", "leases", "podapi"}
	r.actorHost = r.nodes[0].Process
	if r.target == r.leader {
		process, kinds = "server", []string{"projector", "janitor", "agent", "node", "intercept"}
		r.actorHost = r.leader.Process
		if r.hasBPF {
			kinds = append(kinds, "module")
		}
	}
	r.actor = fault.Actor{Process: process, Kind: pick(r, kinds...)}
	step.Victims = []string{r.actorHost.Name}
	step.About = fmt.Sprintf(k.about, fmt.Sprintf("the %s actor of %s", r.actor.Kind, r.actorHost.Name))
}

// crashActor crashes an actor of the leader for as long as the fault lasts, or one of the node once.
func (r *run) crashActor(ctx context.Context) error {
	bug := fault.ActorFault{Effect: fault.CrashWorker, Repeat: r.actor.Process == "server"}
	return r.withActorFault(ctx, bug, "panic: "+strict.Planted)
}

func (r *run) blockActor(ctx context.Context) error {
	return r.withActorFault(ctx, fault.ActorFault{Effect: fault.Block}, hungMessage)
}

// withActorFault plants bug in r.actor until its process has logged symptom and the cluster has taken writes.
func (r *run) withActorFault(ctx context.Context, bug fault.ActorFault, symptom string) error {
	bug.Actor, bug.Marker = r.actor, r.cluster.Path(r.newName("actor-fault"))
	file, offset := r.faultFile(r.actorHost.Name), r.actorHost.LogSize()
	reported := func(ctx context.Context) error {
		log, err := r.actorHost.LogSince(offset)
		if err != nil || strings.Contains(log, symptom) {
			return err
		}
		// An election may have taken the actor away before the fault reached it.
		if _, err := os.Stat(bug.Marker); err != nil && r.actor.Process == "server" {
			if leader, _, _ := r.leaderOf(ctx, r.target); leader != nil && leader != r.target {
				return nil
			}
		}
		return fmt.Errorf("%s has not logged %q", r.actorHost.Name, symptom)
	}
	err := sequence(ctx, apply(file.Set, fault.Faults{Actor: bug}), r.eventually(CheckSupervision, reported), r.holdAvailable)
	return errors.Join(err, file.Set(fault.Faults{}))
}

// hungMessage is how the watchdog logs a hung actor.
const hungMessage = "actor is hung"

// checkUnplanted returns a Violation if any process has logged a panic or a hung actor that no
// fault has planted. Supervision would hide those from the other checks.
func (r *run) checkUnplanted() error {
	paths, err := filepath.Glob(r.cluster.Path("*.log"))
	if err != nil {
		return err
	}
	for _, path := range paths {
		log, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		for line := range strings.Lines(string(log)) {
			has := func(text string) bool { return strings.Contains(line, text) }
			isBug := has("stack") && slices.ContainsFunc([]string{hungMessage, "was hung", "was blocked", "panic: "}, has)
			if isBug && !has("test/kit/fault.") {
				return &Violation{CheckSupervision, fmt.Sprintf("%s: %s", filepath.Base(path), line)}
			}
		}
	}
	r.count(string(CheckSupervision), len(paths))
	return nil
}
