//go:build linux

package containerd

import (
	"fmt"
	"log/slog"
	"net"
	nethttp "net/http"
	"path/filepath"
	"sync/atomic"
	"testing"

	"github.com/google/go-cmp/cmp"

	"trivet/node/workload"
)

func TestDockerMetadata(t *testing.T) {
	t.Parallel()
	socket := filepath.Join(t.TempDir(), "d.sock")
	ln, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	var requests atomic.Int64
	server := &nethttp.Server{Handler: nethttp.HandlerFunc(func(w nethttp.ResponseWriter, r *nethttp.Request) {
		if r.URL.Path == "/containers/json" && r.FormValue("all") == "1" && r.FormValue("filters") == `{"id": ["starting"]}` {
			fmt.Fprint(w, `[{"Names":["/web/alias","/shop-db-1"],"Labels":{"com.docker.compose.project":"shop","com.docker.compose.service":"db"}}]`)
			return
		}
		requests.Add(1)
		if r.URL.Path != "/containers/0123/json" {
			nethttp.NotFound(w, r)
			return
		}
		fmt.Fprint(w, `{"Id":"0123","Name":"/web","Config":{"Labels":{"trivet/kind":"Job"},"ExposedPorts":{"80/tcp":{},"53/udp":{},"6379":{},"9/sctp":{}}}}`)
	})}
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		_ = server.Serve(ln) // returns on Close
	}()
	t.Cleanup(func() { server.Close(); <-ended })

	d := newDocker(socket, slog.New(slog.DiscardHandler))
	for range 2 {
		r := testRecord("moby", "0123", 5, "a=b")
		d.beginRelist([]*record{r})
		d.addMetadata(t.Context(), r)
		if r.Name != "web" || r.Labels["trivet/kind"] != "Job" || r.Labels["a"] != "b" {
			t.Errorf("record is %+v", r)
		}
		want := []workload.Port{{Number: 53, Protocol: workload.UDP}, {Number: 6379, Protocol: workload.TCP}, {Number: 80, Protocol: workload.TCP}}
		if diff := cmp.Diff(want, r.Ports, cmp.Comparer(func(a, b workload.Port) bool { return a == b })); diff != "" {
			t.Errorf("ports (-want +got):\n%s", diff)
		}
	}
	if n := requests.Load(); n != 1 {
		t.Errorf("got %d requests for one container, want 1", n)
	}
	starting := testRecord("moby", "starting", 0)
	if err := d.addName(t.Context(), starting); err != nil || nameContainer(starting) != (Names{"shop", "shop-db-1", "db", "db"}) {
		t.Errorf("names of a starting container = %+v, %v", nameContainer(starting), err)
	}
	// A missing container does not mark Docker unreachable.
	for _, id := range []string{"4567", "89ab"} {
		r := testRecord("moby", id, 6)
		d.addMetadata(t.Context(), r)
		if r.Name != "" || d.unreachable {
			t.Errorf("container %s: name = %q, unreachable = %t", id, r.Name, d.unreachable)
		}
	}
	if n := requests.Load(); n != 3 {
		t.Errorf("got %d requests, want 3", n)
	}
	server.Close()
	d.addMetadata(t.Context(), testRecord("moby", "4567", 6))
	if !d.unreachable {
		t.Error("Docker not marked unreachable after Close")
	}
}
