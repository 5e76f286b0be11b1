package podstream

import (
	"context"
	"log/slog"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"trivet/internal/auth/pki"
	"trivet/internal/auth/ticket"
	"trivet/node/workload"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/test/kit/errtest"
	"trivet/test/kit/fakemanager"
	"trivet/tunnel/carrier"
	"trivet/tunnel/flow"
)

func TestRequestOfNewerClientIsAnError(t *testing.T) {
	ca, key, logger := fakemanager.New(t, 0), []byte("key"), slog.New(slog.DiscardHandler)
	set := workload.NewSet([]*workload.Workload{{Namespace: "shop", Name: "web", Pods: []*workload.Pod{{Namespace: "shop", Workload: "web", UID: "1"}}}})
	s := New(Config{
		Node: "a", GrantKeys: func() [][]byte { return [][]byte{key} }, Workloads: func() (*workload.Set, <-chan struct{}) { return set, nil },
		Registry: prometheus.NewRegistry(), Logger: logger,
	})
	policy := pki.Policy{ALPN: []string{carrier.ALPN}, Roles: []pki.Role{pki.RoleClient, pki.RoleNode}}
	node := carrier.NewNode(carrier.NodeConfig{Config: carrier.Config{
		TLS: pki.ServerConfig(ca.Credentials(pki.RoleNode, "a"), policy), Budget: new(flow.Budget), Logger: logger, Handle: s.Serve,
	}})
	var serving sync.WaitGroup
	defer serving.Wait()
	defer node.Close()
	client := carrier.NewClient(carrier.ClientConfig{
		Config: carrier.Config{TLS: pki.ClientConfig(ca.Credentials(pki.RoleClient, "alice"), policy), Budget: new(flow.Budget), Logger: logger},
		Dial: func(_ context.Context, attempt int) (net.Conn, string, error) {
			if attempt > 0 {
				return nil, "", carrier.ErrNoPath
			}
			near, far := net.Pipe()
			serving.Go(func() { _ = node.Serve(far, nil) })
			return near, "pipe", nil
		},
	})
	defer client.Close()

	grant := ticket.MintPodGrant(key, ticket.PodGrant{
		Node: "a", Client: pki.ID{Cluster: fakemanager.Cluster, Role: pki.RoleClient, Name: "alice"}.String(),
		Namespace: "shop", Workload: "web", PodUID: "1", Expires: time.Now().Add(time.Hour),
	})
	const unsupported = "UNIMPLEMENTED: does not support"
	unknown := []byte{0xfa, 0x7f, 0} // an empty message in field 2047
	for name, tt := range map[string]struct {
		change func(*carrierv1.Open)
		want   string
	}{
		"no action": {func(*carrierv1.Open) {}, ""},
		"action":    {func(o *carrierv1.Open) { o.GetPod().ProtoReflect().SetUnknown(unknown) }, unsupported},
		"option": {func(o *carrierv1.Open) {
			o.GetPod().Action = &carrierv1.PodStream_Dial{Dial: new(carrierv1.PodDial)}
			o.GetPod().GetDial().ProtoReflect().SetUnknown(unknown)
		}, unsupported},
		"target": {func(o *carrierv1.Open) {
			o.Target = nil
			o.ProtoReflect().SetUnknown(unknown)
		}, unsupported},
	} {
		t.Run(name, func(t *testing.T) {
			req := &carrierv1.Open{Target: &carrierv1.Open_Pod{Pod: &carrierv1.PodStream{Grant: grant}}}
			tt.change(req)
			st, err := client.Open(t.Context(), req)
			if err != nil {
				t.Fatal(err)
			}
			defer st.Close()
			if err := st.WaitAccepted(t.Context()); !errtest.Is(err, tt.want) {
				t.Errorf("WaitAccepted() = %v, want %q", err, tt.want)
			}
		})
	}
}
