//go:build e2e

package cluster_test

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"trivet/cluster"
	"trivet/cluster/auth/grants"
	"trivet/cluster/consensus/logstore"
	"trivet/fsm"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/health"
	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/test/kit/disktest"
	"trivet/test/kit/errtest"
	"trivet/test/kit/wait"
)

// wantNoWrite fails the test if do adds a command to the log.
func (f *fixture) wantNoWrite(what string, do func()) {
	f.t.Helper()
	server := f.Leader().Server
	before := server.Root()
	changes := server.WatchFrom(before)
	do()
	after := changes.Next()
	// A young cluster still writes by itself.
	background := map[uint64]bool{}
	for _, e := range after.Events {
		if slices.Contains([]fsm.Table{fsm.TableKeys, fsm.TableServers, fsm.TableNodes, fsm.TableWorkloads}, e.Table) {
			background[e.Revision] = true
		}
	}
	if n := int(after.Root.Revision()-before.Revision()) - len(background); n > 0 {
		f.t.Errorf("%s stored %d commands", what, n)
	}
}

func TestCallerWithoutGrantCausesNoWrite(t *testing.T) {
	f := newFixture(t, 1, denyByDefault)
	f.grant("alice", "default")
	foreign := f.arriveClient(f.manager(0, pki.RoleClient, "alice"), "alice").GetSessionId()
	// A session can outlive its owner's last grant.
	f.grant("mallory", "default")
	conn := f.Conn(f.Servers[0], pki.RoleClient, "mallory")
	m := managersvc.NewManagerClient(conn)
	own := f.arriveClient(m, "mallory")
	must(t, errOf(operators(f.Cluster)[0].DeletePolicy(f.ctx, &operatorv1.DeletePolicyRequest{Name: "mallory"})))

	for _, method := range clientMethods() {
		sessions := []string{foreign, "unknown", own.GetSessionId()}
		if strings.HasSuffix(method, "/Depart") || strings.HasSuffix(method, "/CloseSession") {
			sessions = sessions[:2]
		}
		f.wantNoWrite(method, func() {
			for _, session := range sessions {
				ctx, cancel := context.WithCancel(f.ctx)
				f.call(ctx, conn, method, session, "default", "echo")
				cancel()
			}
		})
	}
	f.wantNoWrite("ArriveAsClient", func() {
		if _, err := m.ArriveAsClient(f.ctx, clientInfo("mallory")); errs.Reason(err) != grants.ReasonNoPolicy {
			t.Errorf("ArriveAsClient() = %v, want %s", err, grants.ReasonNoPolicy)
		}
	})
	must(t, errOf(m.Depart(f.ctx, own)))
	if _, ok := f.Servers[0].Server.Root().Session(own.GetSessionId()); ok {
		t.Error("the caller could not end its session")
	}
}

func TestRefusedCommandIsNotStored(t *testing.T) {
	f := newFixture(t, 3)
	f.arriveAgent(f.manager(0, pki.RoleNode, "node-1"))
	m := managersvc.NewManagerClient(f.Conn(f.Followers()[0], pki.RoleClient, "alice"))
	sess := f.arriveClient(m, "alice")
	f.wantNoWrite("a refused command", func() {
		if _, err := m.ArriveAsClient(f.ctx, clientInfo(strings.Repeat("x", 20_000))); errs.Reason(err) != fsm.ReasonTooLarge {
			t.Errorf("ArriveAsClient() = %v, want %s", err, fsm.ReasonTooLarge)
		}
		must(t, errOf(m.RemoveIntercept(f.ctx, &manager.RemoveInterceptRequest2{Session: sess, Name: strings.Repeat("x", 20_000)})))
	})
}

func TestClusterWithFullDisks(t *testing.T) {
	disks := map[string]string{}
	for i := range 3 {
		disks[fmt.Sprintf("server-%d", i+1)] = disktest.Mount(t, 64<<20)
	}
	f := newFixture(t, 3, func(c *cluster.Config) { c.DataDir = filepath.Join(disks[c.Name], "data") })
	for _, m := range f.Servers {
		f.Stop(m)
	}
	var frees []func()
	for _, m := range f.Servers {
		frees = append(frees, disktest.Fill(t, disks[m.Name]))
		f.Restart(m)
	}
	f.Leader()
	hasFullDisk := func(s *cluster.Server) bool {
		return slices.ContainsFunc(s.Checks(), func(c health.Check) bool { return c.Name == "disk" && c.Level == health.Critical })
	}
	for _, m := range f.Servers {
		if !hasFullDisk(m.Server) {
			t.Errorf("%s does not report its full disk: %v", m.Name, m.Server.Checks())
		}
		disktest.Fill(t, disks[m.Name])
	}

	alice := f.manager(0, pki.RoleClient, "alice")
	if _, err := alice.ArriveAsClient(f.ctx, clientInfo("alice")); errs.Reason(err) != logstore.ReasonWriteFailed {
		t.Errorf("ArriveAsClient() = %v, want %s", err, logstore.ReasonWriteFailed)
	}
	must(t, errOf(operators(f.Cluster)[0].SetIdentity(f.ctx, &operatorv1.SetIdentityRequest{Uri: "spiffe://test/client/mallory", Denied: true})))
	must(t, errOf(f.Servers[1].Server.Backup().Save(f.ctx, new(strings.Builder))))

	for _, free := range frees {
		free()
	}
	for _, m := range f.Servers {
		wait.Until(t, m.Name+" has recovered", func() bool { return !hasFullDisk(m.Server) })
	}
	wait.Until(t, "a session opens", func() bool { return errOf(alice.ArriveAsClient(f.ctx, clientInfo("alice"))) == nil })
	f.CheckDigests()
}

// startOnDisks starts three servers that share a file system of the given size.
func startOnDisks(t *testing.T, size int) (f *fixture, disk string) {
	disk = disktest.Mount(t, size)
	return newFixture(t, 3, func(c *cluster.Config) { c.DataDir = filepath.Join(disk, c.Name) }), disk
}

// leaveFree fills the file system of dir up to the given number of bytes.
func leaveFree(t *testing.T, dir string, free uint64) {
	t.Helper()
	must(t, os.WriteFile(filepath.Join(dir, "ballast"), make([]byte, health.MeasureDisk(dir).Free-free), 0o600))
}

func TestNearlyFullDisksAreOnlyAWarning(t *testing.T) {
	f, disk := startOnDisks(t, 256<<20)
	leaveFree(t, disk, 40<<20)
	for _, m := range f.Servers {
		wait.Until(t, m.Name+" warns", func() bool { return healthCheck(m, "disk").Level == health.Warning })
		// A server that campaigns replaces a killed leader at once.
		if d := m.Server.Decide(); d.State != health.Healthy || !d.Campaign || d.Successor != "" {
			t.Errorf("%s decides %+v", m.Name, d)
		}
	}
}

func TestBundleThatDoesNotFitIsRefused(t *testing.T) {
	f, disk := startOnDisks(t, 64<<20)
	leaveFree(t, disk, 6<<20)
	term := f.Leader().Server.Replica().Term()
	_, _, err := f.tryPush(f.Servers[0], "2.0.0")
	if !errtest.Is(err, "FAILED_PRECONDITION: has no room for it") {
		t.Errorf("Push() = %v, want a refusal that is not retried", err)
	}
	if now := f.Leader().Server.Replica().Term(); now != term {
		t.Errorf("the term has gone from %d to %d", term, now)
	}
}
