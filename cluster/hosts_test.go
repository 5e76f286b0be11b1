//go:build e2e

package cluster_test

import (
	"fmt"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/proto/trivet/carrier/v1/carriersvc"
)

func TestWatchHosts(t *testing.T) {
	k := newKubeFixture(t)
	k.grant("alice", "default")
	k.grant("mallory", "team-a")
	watch := func(user string, req *carrierv1.WatchHostsRequest) (await func(want string)) {
		stream, err := carriersvc.NewCarriersClient(k.Conn(k.Servers[0], pki.RoleClient, user)).WatchHosts(k.ctx, req)
		must(t, err)
		return func(want string) {
			t.Helper()
			for got := "nothing"; got != want; {
				resp, err := stream.Recv()
				if errs.Code(err) == codes.PermissionDenied && want == "denied" {
					return
				} else if err != nil {
					t.Fatalf("%s got %s and then %v, want %s", user, got, err, want)
				}
				var hosts []string
				for _, h := range resp.GetHosts() {
					hosts = append(hosts, fmt.Sprint(strings.TrimPrefix(h.GetHostname()+"."+h.GetService(), "."), h.GetIps(), h.GetTcpPorts(), h.GetUdpPorts()))
				}
				got = strings.Join(append(hosts, resp.GetIncompleteNamespaces()...), ", ")
			}
		}
	}
	k.send("ADDED", "Service", "kubernetes", "", "spec: {clusterIPs: [10.96.0.1], ports: [{port: 443}]}")
	k.addSet("web", 1, 8080)
	const apiServer = "kubernetes[10.96.0.1] [443] []"
	alice := watch("alice", &carrierv1.WatchHostsRequest{Namespace: "default"})
	alice(apiServer)

	k.send("ADDED", "Service", "db", "", "spec: {type: ExternalName, externalName: db.example.com, ports: [{port: 5432}]}")
	k.send("ADDED", "Service", "web", "", "spec: {clusterIPs: [None], selector: {app: web}, ports: [{port: 53, protocol: UDP}, {port: 9, protocol: SCTP}]}")
	k.send("ADDED", "Pod", "solo", "", "spec: {hostname: web-7, subdomain: web, containers: [{name: app, ports: [{containerPort: 7000}]}]}")
	alice("db[] [5432] [], " + apiServer + ", web[] [8080] [53], web-7.web[] [7000] [53]")
	watch("mallory", &carrierv1.WatchHostsRequest{Namespace: "team-a"})(apiServer)

	var many []string
	for port := range 3000 {
		many = append(many, fmt.Sprintf("{port: %d}", port+1))
	}
	k.send("DELETED", "Service", "db", "", "")
	k.send("MODIFIED", "Service", "web", "", "spec: {ports: ["+strings.Join(many, ", ")+"]}")
	alice(apiServer + ", default")
	k.grant("alice", "team-a")
	alice("denied")
}
