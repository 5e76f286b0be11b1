//go:build linux

package deploy_test

import (
	"encoding/json"
	"testing"

	"trivet/internal/module/modbundle"
	"trivet/test/kit/deploytest"
)

func TestInventoryStopsUnassignedModules(t *testing.T) {
	withFixture(t, func(f *fixture) {
		send := func(epoch, revision uint64) {
			data, _ := json.Marshal(modbundle.Inventory{
				Epoch: epoch, Revision: revision, Modules: map[string]modbundle.InventoryEntry{"kept": {Assigned: true}, "undeployed": {}},
			})
			f.Requests <- deploytest.DeployRequest(modbundle.InventoryID, string(data))
			f.wantNoResponse()
		}
		for _, name := range []string{"kept", "undeployed", "unknown"} {
			f.mustDeploy(name, name)
		}
		send(1, 1) // from a lagging server
		f.wantRunning("kept", "undeployed", "unknown")
		send(2, 1)
		f.wantRunning("kept")
		f.mustDeploy("unknown", "again")
		f.wantRunning("kept", "again")
	})
}
