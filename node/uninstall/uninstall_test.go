//go:build linux

package uninstall

import (
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"k8s.io/client-go/rest"

	"trivet/internal/kube/kubeapi"
	"trivet/node/supervisor"
	_ "trivet/test/kit/strict"
)

func TestVerdict(t *testing.T) {
	const terminating, gone = -1, http.StatusNotFound
	// An object exists unless it has a status.
	type statuses map[string]int
	for name, tt := range map[string]struct {
		statuses statuses
		want     verdict
		wantErr  bool
	}{
		"restart, or a label, selector or taint": {},
		"rollback to a chart without the marker": {statuses: statuses{configMap: gone}},
		"rejected token":                         {statuses: statuses{"tools": http.StatusUnauthorized}, wantErr: true},
		"missing role":                           {statuses: statuses{daemonSet: http.StatusForbidden, configMap: gone}, wantErr: true},
		"server error":                           {statuses: statuses{daemonSet: http.StatusInternalServerError, configMap: gone}, wantErr: true},
		"proxy that finds nothing":               {statuses: statuses{"tools": gone, daemonSet: gone, configMap: gone}, wantErr: true},
		"deleted DaemonSet":                      {statuses: statuses{daemonSet: gone}, want: mayLeave},
		"terminating DaemonSet":                  {statuses: statuses{daemonSet: terminating}, want: mayLeave},
		"unreadable marker":                      {statuses: statuses{daemonSet: gone, configMap: http.StatusForbidden}, want: mayLeave, wantErr: true},
		"uninstall":                              {statuses: statuses{daemonSet: gone, configMap: gone}, want: leaves},
		"uninstall in the foreground":            {statuses: statuses{daemonSet: terminating, configMap: gone}, want: leaves},
		"deleted namespace":                      {statuses: statuses{"tools": terminating}, want: leaves},
	} {
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set("Content-Type", "application/json")
			switch status := tt.statuses[path.Base(r.URL.Path)]; status {
			case 0:
				fmt.Fprint(w, "{}")
			case terminating:
				fmt.Fprint(w, `{"metadata": {"deletionTimestamp": "2027-01-01T00:00:00Z"}}`)
			default:
				w.WriteHeader(status)
			}
		}))
		t.Cleanup(server.Close)
		client, err := kubeapi.NewClient(&rest.Config{Host: server.URL})
		if err != nil {
			t.Fatal(err)
		}
		if got, err := askAPIServer(client, "tools"); got != tt.want || (err != nil) != tt.wantErr {
			t.Errorf("%s: got %v, %v", name, got, err)
		}
	}
}

func TestClean(t *testing.T) {
	for name, tt := range map[string]struct {
		verdicts []verdict
		// successor starts while the last verdict is awaited.
		successor, wantRows bool
	}{
		"restart":              {verdicts: []verdict{stays}, wantRows: true},
		"deleted DaemonSet":    {verdicts: []verdict{mayLeave, mayLeave}, wantRows: true},
		"quick reinstall":      {verdicts: []verdict{leaves, stays}, wantRows: true},
		"pod deleted by force": {verdicts: []verdict{leaves, leaves}, successor: true, wantRows: true},
		"uninstall":            {verdicts: []verdict{mayLeave, leaves}},
	} {
		dir := t.TempDir()
		for _, entry := range []string{"rows/module", "foreign", "debug-audit.jsonl", "debug-audit.jsonl.1"} {
			if err := os.MkdirAll(filepath.Join(dir, entry), 0o700); err != nil {
				t.Fatal(err)
			}
		}
		synctest.Test(t, func(t *testing.T) {
			ask := func() (verdict, error) {
				v := tt.verdicts[0]
				tt.verdicts = tt.verdicts[1:]
				if len(tt.verdicts) == 0 && tt.successor {
					go supervisor.RunIfUnowned(dir, func() { <-t.Context().Done() })
					synctest.Wait()
				}
				return v, nil
			}
			if err := clean(dir, ask, slog.New(slog.DiscardHandler)); err != nil {
				t.Error(err)
			}
		})
		for entry, want := range map[string]bool{"rows": tt.wantRows, "foreign": true, "debug-audit.jsonl": true, "debug-audit.jsonl.1": true} {
			if _, err := os.Stat(filepath.Join(dir, entry)); (err == nil) != want {
				t.Errorf("%s: %s exists = %v, want %v", name, entry, err == nil, want)
			}
		}
	}
}

func TestPackageRemoval(t *testing.T) {
	script, err := os.ReadFile("../../deploy/packages/postremove")
	if err != nil {
		t.Fatal(err)
	}
	audit := []string{"trivet-node/state/debug-audit.jsonl", "trivet-node/state/debug-audit.jsonl.1", "trivet-server/data/audit-backlog"}
	state := slices.Concat(audit, []string{"trivet-node/credentials/key", "trivet-server/data/raft/log"})
	all := slices.Clone(state)
	for _, name := range userData {
		all = append(all, "trivet-node/state/"+name)
	}
	// dpkg passes an action, and rpm the number of versions that remain.
	for arg, want := range map[string][]string{"remove": all, "upgrade": all, "1": all, "0": state, "purge": audit} {
		dir := t.TempDir()
		for _, name := range all {
			file := filepath.Join(dir, name)
			if err := errors.Join(os.MkdirAll(filepath.Dir(file), 0o700), os.WriteFile(file, []byte("data"), 0o600)); err != nil {
				t.Fatal(err)
			}
		}
		confined := strings.NewReplacer("/var/lib/", "./", "/run/", "./").Replace(string(script))
		cmd := exec.CommandContext(t.Context(), "sh", "-c", confined, "postremove", arg)
		cmd.Dir = dir
		if out, err := cmd.CombinedOutput(); err != nil || (arg == "purge" && !strings.Contains(string(out), audit[0])) {
			t.Errorf("%s: %v, with the output %q", arg, err, out)
		}
		for _, name := range all {
			if _, err := os.Stat(filepath.Join(dir, name)); (err == nil) != slices.Contains(want, name) {
				t.Errorf("%s: %s exists = %t", arg, name, err == nil)
			}
		}
	}
}
