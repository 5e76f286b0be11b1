//go:build linux

package tricorder

import (
	"encoding/json"
	"maps"

	"google.golang.org/grpc/metadata"

	"trivet/fsm"
	"trivet/internal/module/modbundle"
	"trivet/proto/tricorder/deployer"
	"trivet/proto/tricorder/module"
	"trivet/proto/tricorder/moduleebpf"
)

// hasExtensions reports whether the agent understands the messages that trivet adds to the contract.
func (a *agent) hasExtensions() bool {
	return a.upstream == nil && len(metadata.ValueFromIncomingContext(a.stream.Context(), modbundle.InventoryHeader)) > 0
}

// sendInventory sends the list of all modules if the agent asked for it and the list
// has changed. Assignments alone cannot mention a module that no longer exists.
func (a *agent) sendInventory(root *fsm.Root) error {
	if !a.hasExtensions() {
		return nil
	}
	inv := buildInventory(root, a.node)
	if last := a.inventory; last != nil && last.Epoch == inv.Epoch && maps.Equal(last.Modules, inv.Modules) {
		return nil
	}
	a.inventory = inv
	a.mu.Lock()
	for name, log := range a.requests {
		if !inv.Modules[name].Assigned {
			log.sent = 0 // a restore may bring the same assignment back
		}
	}
	a.mu.Unlock()
	data, err := json.Marshal(inv)
	if err != nil {
		return err
	}
	return a.stream.Send(&deployer.DeployModuleReq{
		ModuleId: modbundle.InventoryID, Module: &module.Module{Ebpf: &moduleebpf.Program{Code: string(data)}},
	})
}

func buildInventory(root *fsm.Root, node string) *modbundle.Inventory {
	inv := &modbundle.Inventory{
		Lineage:  root.Lineage(),
		Epoch:    root.Meta().GetRestoreEpoch(),
		Revision: root.Revision(),
		Modules:  make(map[string]modbundle.InventoryEntry),
	}
	_, registered := root.Node(node)
	for m := range root.Modules {
		_, assigned := root.Instance(m.GetName(), node)
		_, due := root.PendingAssignment(m.GetName(), node)
		// The selector cannot be evaluated until the node has registered its labels.
		undecided := !registered && m.GetState() == deployer.ModuleState_DEPLOYED
		inv.Modules[m.GetName()] = modbundle.InventoryEntry{Created: m.GetCreateRevision(), Assigned: assigned || due || undecided}
	}
	return inv
}
