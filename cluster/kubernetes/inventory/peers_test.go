//go:build linux

package inventory

import (
	"fmt"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"k8s.io/apimachinery/pkg/types"

	"trivet/cluster/catalog"
	commandv1 "trivet/proto/trivet/command/v1"
)

// describePeers returns the owners of an address as a namespace sees them, with the ages of their periods.
func (fx *fixture) describePeers(namespace, addr string) string {
	var owners []string
	for _, t := range fx.inv.PeersAt(netip.MustParseAddr(addr), "n1", namespace) {
		text := fmt.Sprintf("%s/%s/%s", t.Namespace, t.Workload, t.Service)
		if len(t.Headless) > 0 {
			text += fmt.Sprint(" ", t.Headless)
		}
		if !t.End.IsZero() {
			text += fmt.Sprint(" until ", time.Since(t.End))
		}
		owners = append(owners, text)
	}
	return strings.Join(owners, ", ")
}

func TestPeers(t *testing.T) {
	fx := newFixture(t)
	service := func(name, spec string) { fx.put("Service", name, "", "spec: {ports: [{port: 80}], "+spec+"}") }
	slice := func(namespace, service, addr string) {
		fx.put("EndpointSlice", service, fmt.Sprintf("namespace: %s, labels: {kubernetes.io/service-name: %s}", namespace, service),
			fmt.Sprintf("addressType: IPv4, ports: [{port: 5432}], endpoints: [{addresses: [%s]}]", addr))
	}
	fx.put("Pod", "web", "labels: {app: web, tier: front}", running("10.0.0.1", ""))
	fx.put("Pod", "admin", "labels: {tier: front}", running("10.0.0.2", ""))
	fx.put("Pod", "ledger", "namespace: bank", running("10.0.0.3", ""))
	fx.put("Pod", "agent", "", running("192.168.0.1", "hostNetwork: true"))
	service("web", "clusterIPs: [10.96.0.1], selector: {app: web}")
	service("front", "clusterIPs: [10.96.0.2], selector: {tier: front}")
	service("manual", "clusterIPs: [10.96.0.3]")
	slice("shop", "manual", "10.0.0.2")
	service("foreign", "clusterIPs: [10.96.0.4]")
	slice("shop", "foreign", "10.0.0.3")
	for name, addr := range map[string]string{"db": "10.0.0.1", "cloud": "203.0.113.1", "claim": "10.0.0.3", "twin-1": "10.0.0.2", "twin-2": "10.0.0.2"} {
		service(name, "clusterIPs: [None]")
		slice("shop", name, addr)
	}
	for _, test := range [][3]string{
		{"bank", "10.0.0.1", "shop/web/ map[5432:db]"},
		{"shop", "10.0.0.2", "shop/admin/"},
		{"shop", "10.0.0.3", "bank/ledger/"},
		{"shop", "192.168.0.1", ""},
		{"bank", "10.96.0.1", "shop/web/web"},
		{"shop", "10.96.0.2", "shop//front"},
		{"shop", "10.96.0.3", "shop/admin/manual"},
		{"shop", "10.96.0.4", "shop//foreign"},
		{"shop", "203.0.113.1", "shop// map[5432:cloud]"},
		{"bank", "203.0.113.1", ""},
	} {
		fx.expect(test[1]+" from "+test[0], fx.describePeers(test[0], test[1]), test[2])
	}
}

func TestEveryServiceIsNamed(t *testing.T) {
	const services, pods = 200, 2000
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t)
		address := func(i int) string { return fmt.Sprint("10.96.0.", i+1) }
		for i := range pods {
			fx.store(catalog.Pod, newForeignPod(fmt.Sprint("web-", i), "X"))
		}
		for i := range services {
			service := newService("shop", "s"+address(i), newPod("").Labels, 1)
			service.UID, service.Spec.ClusterIPs = types.UID(service.Name), []string{address(i)}
			fx.store(catalog.Service, service)
		}
		for i := range services {
			fx.expect("peer", fx.describePeers("shop", address(i)), "shop/web/s"+address(i))
		}
	})
}

func TestReusedAddress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t)
		const addr = "10.0.0.1"
		fx.put("Pod", "old", "namespace: bank", running(addr, ""))
		time.Sleep(time.Hour)
		fx.inv.update(id{"Pod", "bank", "old"}, nil)
		time.Sleep(time.Second)
		fx.expect("after the deletion", fx.describePeers("shop", addr), "bank/old/ until 1s")
		fx.put("Pod", "new", "", running(addr, ""))
		fx.expect("after the reuse", fx.describePeers("shop", addr), "shop/new/, bank/old/ until 3s")
		fx.expect("age of the new owner", time.Since(fx.inv.PeersAt(netip.MustParseAddr(addr), "", "")[0].Start), "1s")
		fx.expect("namespaces", slices.Sorted(maps.Keys(fx.inv.NamespacesOn("n1"))), "[bank shop]")

		fx.put("Pod", "early", "", running(addr, ""))
		fx.expect("with two pods", fx.describePeers("shop", addr), "")
		fx.inv.replace("Pod", []*object{fx.inv.graph.objects[id{"Pod", "shop", "early"}]})
		fx.expect("after a new list", fx.describePeers("shop", addr), "shop/early/")
		fx.expect("age of the remaining owner", time.Since(fx.inv.PeersAt(netip.MustParseAddr(addr), "", "")[0].Start), "0s")

		time.Sleep(25 * time.Hour)
		fx.expect("namespaces after a day", slices.Sorted(maps.Keys(fx.inv.NamespacesOn("n1"))), "[shop]")
	})
}

func TestNewServerKnowsWhereRowsAre(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t)
		node := &commandv1.NodeRow{Name: "n1", Modules: true, RowRetention: int64(72 * time.Hour)}
		register := func() {
			fx.propose(&commandv1.Command{Op: &commandv1.Command_PutNode{PutNode: &commandv1.PutNode{Node: node}}})
		}
		register()
		digest := "sha256:" + strings.Repeat("a", 64)
		fx.propose(&commandv1.Command{Op: &commandv1.Command_PutBundle{
			PutBundle: &commandv1.PutBundle{Digest: digest, Size: 1, Module: "m", Version: "1.0.0"},
		}})
		fx.propose(&commandv1.Command{Op: &commandv1.Command_StartRollout{StartRollout: &commandv1.StartRollout{Module: "m", Digest: digest}}})
		module, _ := fx.Root().Module("m")
		assign := &commandv1.AssignInstances{Module: "m", Generation: module.GetGeneration(), Digest: digest, Nodes: []string{"n1"}}
		fx.propose(&commandv1.Command{Op: &commandv1.Command_AssignInstances{AssignInstances: assign}})
		go catalog.RecordHosts(t.Context(), fx.inv, fx, func() bool { return true }, slog.New(slog.DiscardHandler))

		// This catalog has never seen the pod.
		restarted := newFixture(t).inv
		mayHaveRows := func(namespace string) bool {
			row, _ := fx.Root().Node("n1")
			return catalog.MayHaveRows(restarted, row, func(s string) bool { return s == namespace })
		}
		fx.put("Pod", "old", "namespace: bank", running("10.0.0.1", ""))
		before := fx.Root().Revision()
		time.Sleep(100 * time.Hour)
		if writes := fx.Root().Revision() - before; writes > 20 {
			t.Errorf("one pod caused %d writes in 100 hours", writes)
		}
		fx.inv.update(id{"Pod", "bank", "old"}, nil)
		time.Sleep(71 * time.Hour)
		register()
		fx.expect("within the retention", mayHaveRows("bank"), "true")
		fx.expect("another namespace", mayHaveRows("shop"), "false")
		time.Sleep(8 * time.Hour)
		fx.expect("after the retention", mayHaveRows("bank"), "false")
		row, _ := fx.Root().Node("n1")
		fx.expect("record", len(row.GetHosted()), "0")
	})
}
