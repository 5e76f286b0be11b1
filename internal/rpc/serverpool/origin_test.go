package serverpool

import (
	"strings"
	"testing"
)

// see returns the sighting of a server, as "ORIGIN MEMBERS LINEAGE EPOCH", by a client with the given addresses.
func see(configured, dialed, server string) sighting {
	fields := strings.SplitN(server, " ", 3)
	addresses := func(list string) (out []string) {
		for host := range strings.SplitSeq(list, ",") {
			out = append(out, host+":1")
		}
		return out
	}
	return sighting{
		origin: strings.Trim(fields[0], "-"), members: addresses(fields[1]), epoch: parseEpoch(fields[2]),
		dialed: dialed + ":1", configured: addresses(configured),
	}
}

func TestClientKeepsToOneCluster(t *testing.T) {
	type step struct {
		sighting
		want refusal
	}
	home := step{see("a,b,c", "a", "O a,b,c L 1"), notRefused}
	balanced := step{see("lb", "lb", "O a,b,c L 1"), notRefused}
	for name, steps := range map[string][]step{
		"each server alone": {
			{see("a,b,c", "a", "A a LA 0"), notRefused},
			{see("a,b,c", "b", "B b LB 0"), separateCluster},
			{see("a,b,c", "c", "C c - -"), separateCluster},
			{see("a,b,c", "a", "A a LA 0"), notRefused},
		},
		"each alone behind a balancer": {{see("lb", "lb", "A a LA 0"), notRefused}, {see("lb", "lb", "B b LB 0"), separateCluster}},
		"a wiped member alone":         {home, {see("a,b,c", "b", "B b LB 0"), separateCluster}, home},
		"a listed copy from a backup":  {home, {see("a,b,c,x", "x", "X x L 99"), separateCluster}, home},
		"a copy in another context":    {home, {see("x", "x", "X x L 99"), notRefused}, home},
		"every member replaced":        {home, {see("a,b,c", "z", "O x,y,z L 1"), notRefused}},
		"a recovery":                   {home, {see("a,b,c", "c", "O c L 99"), notRefused}, {home.sighting, missedRecovery}},
		"an earlier release":           {home, {see("a,b,c", "b", "- a,b,c L 1"), notRefused}, {see("a,b,c", "b", "- a,b,c L 0"), missedRecovery}},
		"new servers at the addresses": {
			home,
			{see("a,b,c", "b", "N a,b,c M 0"), notRefused},
			{see("a,b,c", "b", "N a,b,c L 99"), notRefused},
			{home.sighting, missedRecovery},
		},
		"new servers behind a balancer": {
			balanced,
			{see("lb", "lb", "N x,y,z M 0"), separateCluster},
			{see("lb", "lb", "N x,y,z L 99"), notRefused},
		},
		"a smaller installation in Kubernetes": {
			{see("a,b,c", "a", "O a,b,c L 1000"), notRefused},
			{see("a", "a", "N a M 2000"), notRefused},
		},
		"new servers in the configuration": {
			home,
			{see("x,y,z", "x", "N x,y,z M 0"), notRefused},
			{see("x,y,z", "a", "O a,b,c L 1"), separateCluster},
		},
	} {
		dir, lasting := t.TempDir(), new(clusterMemory)
		for i, s := range steps {
			// Each command is a new process.
			for _, m := range []*clusterMemory{lasting, {dir: dir}} {
				if got, _, err := m.observe(s.sighting); got != s.want || err != nil {
					t.Errorf("%s, step %d, directory %q: refusal %d, %v; want %d", name, i, m.dir, got, err, s.want)
				}
			}
		}
	}
}
