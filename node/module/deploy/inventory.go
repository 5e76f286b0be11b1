//go:build linux

package deploy

import (
	"encoding/json"
	"errors"
	"fmt"

	"trivet/internal/actor"
	"trivet/internal/module/modbundle"
	"trivet/proto/tricorder/deployer"
)

// handleInventory stops the modules that the manager no longer knows to run here, as
// after a snapshot restore. An error ends the stream, and the next one starts with
// another inventory.
func (a *Agent) handleInventory(responses *responseQueue, msg *deployer.DeployModuleReq) error {
	var inv modbundle.Inventory
	if err := json.Unmarshal([]byte(msg.GetModule().GetEbpf().GetCode()), &inv); err != nil {
		return fmt.Errorf("decode module inventory: %w", err)
	}
	if a.cfg.OnInventory != nil {
		a.cfg.OnInventory(inv)
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	for id, state := range a.modules {
		last := state.lastOffered
		if last == nil || last.undeploy || last.assignment.Check {
			continue
		}
		if inv.Modules[id].Assigned || inv.Before(last.assignment.Term, last.assignment.Revision) {
			continue
		}
		a.cfg.Logger.Warn("stopping a module that is no longer assigned to this node", "module", id)
		// The manager expects no response, so the request counts as answered.
		err := state.offerLocked(&request{queue: responses, id: id, undeploy: true, sent: true})
		if errors.Is(err, actor.ErrQuarantined) {
			a.discardLocked(state)
		} else if err != nil && !errors.Is(err, actor.ErrStopped) {
			return err
		}
	}
	return nil
}
