//go:build e2e

package core

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/google/pprof/profile"

	"trivet/dev/launch"
	"trivet/internal/auth/pki"
	"trivet/internal/auth/provision"
	"trivet/test/kit/devtest"
)

// pprof runs "trivet admin ARGS FILE", and returns the profile as text.
func (c *cluster) pprof(args string) (string, error) {
	file := filepath.Join(c.t.TempDir(), "out.pprof")
	if out, err := c.Command(c.ctx, append(strings.Fields("admin "+args), file)...).CombinedOutput(); err != nil {
		return "", fmt.Errorf("%w: %s", err, out)
	}
	data, err := os.ReadFile(file)
	must(c.t, err)
	p, err := profile.ParseData(data)
	must(c.t, err)
	return p.String(), nil
}

func TestProfilesOfLiveProcesses(t *testing.T) {
	c := startCluster(t)
	expect := func(args, want string) {
		t.Helper()
		var text string
		c.await(args, func() (err error) {
			text, err = c.pprof(args)
			return err
		})
		if !strings.Contains(text, want) {
			t.Errorf("%s: the profile lacks %q", args, want)
		}
	}
	expectError := func(args, want string) {
		t.Helper()
		if _, err := c.pprof(args); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: error = %v, want %q", args, err, want)
		}
	}
	for target, function := range map[string]string{
		"server pprof server-1":                  "operatorapi.(*Service).ProfileProcess",
		"server pprof server-2":                  "peerapi.(*Service).ProfileProcess",
		"node pprof node-1":                      "traffic.RunProcess",
		"node pprof node-1 --process supervisor": "supervisor.(*child).monitor",
		"node pprof node-1 --process debug":      "node.RunDebug",
	} {
		target += " --server " + c.Addresses[0]
		expect(target, function)
		expect(target+" --type heap", "inuse_space")
		expect(target+" --type cpu --duration 10ms", "cpu/nanoseconds")
	}
	expectError("node pprof node-1 --process nothing", "supervisor, traffic")
	expectError("server pprof nobody", "not in the configuration")

	// The debug role may use the node's inspector, but not for this.
	ca, err := pki.LoadCA(c.Path(provision.CADir))
	must(t, err)
	for _, role := range []pki.Role{pki.RoleClient, pki.RoleViewer, pki.RoleDebug} {
		name := string(role)
		credentials, err := ca.Issue(pki.Template{ID: pki.ID{Cluster: launch.ClusterName, Role: role, Name: name}}, time.Now())
		must(t, err)
		must(t, credentials.Write(c.Path(name)))
		must(t, devtest.AddContext(c.Env, name, c.Path(name)))
		expectError("server pprof server-1 --context "+name, "role")
		expectError("node pprof node-1 --context "+name, "role")
	}

	must(t, errors.Join(c.Servers[0].Kill(), c.Servers[1].Kill()))
	expect("server pprof server-3", "raft")
	expect("node pprof node-1", "traffic.RunProcess")
	expectError("server pprof server-1", "cannot reach server-1")
}
