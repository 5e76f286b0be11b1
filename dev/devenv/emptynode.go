//go:build linux

package devenv

import (
	"context"
	"errors"

	"trivet/dev/launch"
	"trivet/internal/auth/provision"
	"trivet/node"
)

// EmptyNodeName is the name of the node that [Env.StartEmptyNode] starts.
const EmptyNodeName = "node-2"

// StartEmptyNode starts a second node, which runs modules but has no workloads, and waits until
// it is ready. It may be called once.
func (e *Env) StartEmptyNode(ctx context.Context) error {
	if _, err := e.Issue(provision.NodesDir, EmptyNodeName); err != nil {
		return err
	}
	if e.root != nil {
		_, err := e.askRoot(ctx, rootRequest{Node: EmptyNodeName})
		return err
	}
	return e.startEmptyNode(ctx)
}

func (e *Env) startEmptyNode(ctx context.Context) error {
	const name, workloads = EmptyNodeName, EmptyNodeName + "-workloads"
	addrs, err := launch.FreeAddrs(1)
	if err != nil {
		return err
	}
	e.emptyNode = e.NewProcess(name, "node", "--config", e.ConfigPath(name))
	e.emptyNode.AdminAddr = addrs[0]
	conf := e.newNodeConfig(name, addrs[0], e.ConfigPath(workloads))
	conf.Modules = node.ModulesConfig{Enabled: true, WorkloadsOnly: true}
	e.trustModules(&conf.Modules)
	if err := errors.Join(e.SaveConfig(name, conf), e.SaveConfig(workloads, workloadsFile{Workloads: []workloadEntry{}})); err != nil {
		return err
	}
	if err := e.emptyNode.Start(); err != nil {
		return err
	}
	return e.emptyNode.WaitReady(ctx)
}
