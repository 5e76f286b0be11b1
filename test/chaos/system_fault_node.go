//go:build linux

package chaos

import (
	"context"
	"errors"
	"fmt"
	"syscall"

	"trivet/test/chaos/disk"
)

// loseNode leaves a node dead during a rollout, with which it must catch up.
func (r *run) loseNode(ctx context.Context) error {
	n := pick(r, r.nodes...)
	return sequence(ctx, apply(r.killNode, n), r.useFeatures, r.awaitModel, r.diagnoses("connected", n.Name), apply(r.startNode, n))
}

func (r *run) restartAnyNode(ctx context.Context) error {
	n := pick(r, r.nodes...)
	return sequence(ctx, apply(pick(r, r.stopNode, r.killNode), n), apply(r.startNode, n), r.awaitNodes, r.awaitModel)
}

// crashNodeProcesses kills each child of a supervisor in turn.
func (r *run) crashNodeProcesses(ctx context.Context) error {
	n := pick(r, r.nodes...)
	pids := n.children
	n.children = nil
	for _, i := range r.rnd.Perm(len(nodeChildren)) {
		name := nodeChildren[i]
		switch name {
		case "traffic":
			r.allow(damagesAnything, n.carries)
		case "modules":
			n.mayLoseEvents = true
		}
		r.logf("  kill the %s process of %s", name, n.Name)
		if pids[name] <= 0 {
			return &Violation{CheckProcesses, fmt.Sprintf("%s has no %s process", n.Name, name)}
		}
		if err := syscall.Kill(pids[name], syscall.SIGKILL); err != nil {
			return err
		}
		if err := sequence(ctx, r.replacesChildren(n, map[string]int{name: pids[name]}), r.awaitModel); err != nil {
			return err
		}
	}
	return nil
}

// replacesChildren returns an action that waits for the successors of the given processes.
func (r *run) replacesChildren(n *node, old map[string]int) action {
	return r.eventually(CheckProcesses, func(context.Context) error {
		for name, pid := range n.readChildren() {
			if pid == 0 || pid == old[name] {
				return fmt.Errorf("%s has no new %s process", n.Name, name)
			}
		}
		return nil
	})
}

// upgradeNode upgrades a node in place, which may damage no connection.
func (r *run) upgradeNode(ctx context.Context) error {
	n := pick(r, r.nodes...)
	r.logf("  upgrade %s", n.Name)
	replaced := r.replacesChildren(n, n.children)
	n.children, n.mayLoseEvents = nil, true
	r.allow(omitsReport, n.carries)
	return sequence(ctx, apply(n.Signal, syscall.SIGUSR2), replaced, r.awaitModel, r.useFeatures)
}

// partitionNode isolates a node during a rollout. Its modules must lose no event.
func (r *run) partitionNode(ctx context.Context) error {
	n := pick(r, r.nodes...)
	r.logf("  disconnect %s", n.Name)
	r.allow(damagesAnything, func(rt *route) bool { return n.carries(rt) && isTunneled(rt) })
	n.state, n.frozenVersion = nodePartitioned, r.modules.version
	if err := r.setCut(n.host, true); err != nil {
		return err
	}
	if err := sequence(ctx, r.useFeatures, r.awaitModel, r.diagnoses("connected", n.Name)); err != nil {
		return err
	}
	r.logf("  reconnect %s", n.Name)
	n.state = nodeUp
	return r.setCut(n.host, false)
}

// fillNodeDisk may cost rows, but no traffic. The node must also start on its full disk.
func (r *run) fillNodeDisk(ctx context.Context) error {
	n := pick(r, r.nodes...)
	r.logf("  fill the disk of %s", n.Name)
	n.mayLoseEvents = true
	return sequence(ctx, apply(disk.Fill, n.stateDir), r.diagnoses("disk", n.Name), r.useFeatures, r.awaitModel,
		apply(r.killNode, n), apply(disk.Fill, n.stateDir), apply(r.startNode, n), r.useIntercept, apply(disk.RemoveBallast, n.stateDir))
}

// expireNode starts a node with a certificate that it can still renew, and then with one
// that requires a new token.
func (r *run) expireNode(ctx context.Context) error {
	n := pick(r, r.nodes...)
	startInVain := func(context.Context) error { return n.Start() } // it stays dead in the model
	err := sequence(ctx,
		apply(r.killNode, n), r.expireCertificate(n.credentials, withinGrace), apply(r.startNode, n), r.awaitNodes, r.awaitModel,
		apply(r.killNode, n), r.expireCertificate(n.credentials, beyondGrace), startInVain, r.diagnoses("connected", n.Name), r.awaitModel)
	if err != nil {
		return err
	}
	token, err := r.createToken(ctx, "node", n.Name)
	if err != nil {
		return err
	}
	n.config["token"] = token
	defer delete(n.config, "token")
	return errors.Join(n.killAll(), r.startNode(n))
}

// stopSink crashes PostgreSQL. Every event of the outage must arrive afterward.
func (r *run) stopSink(ctx context.Context) error {
	r.postgres.Stop()
	return sequence(ctx, r.diagnoses("sink", "postgres"), r.useFeatures, r.awaitModel, r.postgres.Start)
}
