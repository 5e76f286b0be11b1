//go:build linux

package containerd

import (
	"maps"
	"slices"
	"testing"
	"time"

	"trivet/node/workload"
	ft "trivet/test/kit/formattest"
)

// A node that could not read its predecessor's pauses would leave the containers frozen.
func TestReleasedContainers(t *testing.T) {
	ft.Run(t, "containers", func(_ *testing.T, dir string) {
		k, cgroups := key{Namespace: "k8s.io", ID: "0123abcd"}, []string{"/kubepods/0123abcd"}
		p := &pauser{dir: dir, paused: map[key]pauseRecord{k: {key: k, PID: 7, Cgroups: cgroups}}}
		ft.Check(p.save())
		ft.Check(writeStateFile(dir, recordsFile, recordCache{Boot: "boot", Records: []*record{{
			key: k, Labels: map[string]string{"app": "web"}, Created: time.Now(), Updated: time.Now(), PID: 7, Name: "web",
			Ports: []workload.Port{{Name: "http", Number: 80, Protocol: workload.TCP}}, Mounts: []string{"/data"}, Cgroups: cgroups,
			HasHealthCheck: true, HostNetwork: true,
		}}}))
	}, func(_ *testing.T, dir string) any {
		var cache recordCache
		ft.Check(readStateFile(dir, recordsFile, &cache))
		return []any{cache, slices.Collect(maps.Values(ft.Must(newPauser(Config{Dir: dir}, nil)).paused))}
	})
}
