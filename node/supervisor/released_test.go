//go:build linux

package supervisor

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	ft "trivet/test/kit/formattest"
)

func TestReleasedHandover(t *testing.T) {
	type messages struct {
		Claim    claim
		Offer    offer
		Transfer transfer
	}
	ft.Run(t, "handover", func(t *testing.T, dir string) {
		state := nodeState{BootID: "boot", Backend: Backend{Name: "sk_lookup"}, Beat: []int{0}, Direct: []int{1}, Listen: ":7410", Pods: []string{"a", "b"}}
		state.Netns = currentNetns()
		ft.Check(os.WriteFile(filepath.Join(dir, "messages.json"), ft.Must(json.Marshal(messages{
			claim{Generation: 7, Reload: true},
			offer{Header: header{Version: stateVersion, Name: "node-1", Steal: "auto"}, State: state},
			transfer{Pods: []podState{{UID: "a", SkLookup: []int{0, 1}}, {UID: "b", Listeners: map[string]int{"10.0.0.2:80": 2}}}, Lock: 3},
		})), 0o600))
		ft.Must(registerInstance(t.Context(), dir, "pod-1"))
		ft.Check(os.Remove(filepath.Join(dir, instancesFile+".lock")))
	}, func(t *testing.T, dir string) any {
		var m messages
		ft.Check(json.Unmarshal(ft.Must(os.ReadFile(filepath.Join(dir, "messages.json"))), &m))
		ft.Check(m.Offer.Header.checkCompatible(&DaemonConfig{Name: "node-1", Steal: "auto"}))
		return []any{m, fmt.Sprint("generation ", ft.Must(registerInstance(t.Context(), dir, "pod-1")))}
	})
}
