//go:build linux

package devenv

import (
	"context"
	"errors"

	"trivet/dev/launch"
	"trivet/internal/auth/provision"
	"trivet/node"
)

// StartEmptyNode starts a further node, which runs modules but has no workloads, and waits until
// it is ready. The caller must stop it.
func (e *Env) StartEmptyNode(ctx context.Context, name string) (*launch.Process, error) {
	addrs, err := launch.FreeAddrs(1)
	if err != nil {
		return nil, err
	}
	p := e.NewProcess(name, "node", "--config", e.ConfigPath(name))
	p.AdminAddr = addrs[0]
	workloads := name + "-workloads"
	conf := e.newNodeConfig(name, p.AdminAddr, e.ConfigPath(workloads))
	conf.Modules = node.ModulesConfig{Enabled: true, AllowUnsigned: true, WorkloadsOnly: true}
	_, err = e.Issue(provision.NodesDir, name)
	if err := errors.Join(err, e.SaveConfig(name, conf), e.SaveConfig(workloads, workloadsFile{Workloads: []workloadEntry{}})); err != nil {
		return nil, err
	}
	if err := p.Start(); err != nil {
		return nil, err
	}
	if err := p.WaitReady(ctx); err != nil {
		return nil, errors.Join(err, p.Stop())
	}
	return p, nil
}
