//go:build linux

package uninstall

import (
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"path"
	"path/filepath"
	"testing"
	"testing/synctest"

	"k8s.io/client-go/rest"

	"trivet/internal/kube/kubeapi"
	"trivet/node/supervisor"
	_ "trivet/test/kit/strict"
)

func TestVerdict(t *testing.T) {
	const deleted = `"deletionTimestamp": "2027-01-01T00:00:00Z"`
	for _, tt := range []struct {
		// The object with this name gets the status or the metadata.
		object   string
		status   int
		metadata string
		want     verdict
	}{
		{want: stays},
		{object: "n1", metadata: `"labels": {"trivet.dev/exclude": "false"}`, want: stays},
		{object: "n1", status: http.StatusInternalServerError, want: stays},
		{object: "n1", status: http.StatusForbidden, want: mayLeave},
		{object: daemonSet, status: http.StatusNotFound, want: mayLeave},
		{object: daemonSet, metadata: deleted, want: mayLeave},
		{object: "n1", status: http.StatusUnauthorized, want: leaves},
		{object: "n1", metadata: `"labels": {"trivet.dev/exclude": "true"}`, want: leaves},
		{object: "tools", metadata: deleted, want: leaves},
	} {
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set("Content-Type", "application/json")
			switch {
			case path.Base(r.URL.Path) != tt.object:
				fmt.Fprint(w, "{}")
			case tt.status != 0:
				w.WriteHeader(tt.status)
			default:
				fmt.Fprintf(w, `{"metadata": {%s}}`, tt.metadata)
			}
		}))
		t.Cleanup(server.Close)
		client, err := kubeapi.NewClient(&rest.Config{Host: server.URL})
		if err != nil {
			t.Fatal(err)
		}
		if got, err := askAPIServer(client, "tools", "n1"); got != tt.want || (err != nil) != (tt.status >= 500) {
			t.Errorf("%+v: got %v, %v", tt, got, err)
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
		"passing rejection":    {verdicts: []verdict{leaves, stays}, wantRows: true},
		"pod deleted by force": {verdicts: []verdict{leaves, leaves}, successor: true, wantRows: true},
		"uninstall":            {verdicts: []verdict{mayLeave, leaves}},
	} {
		dir := t.TempDir()
		for _, entry := range []string{"rows/module", "foreign"} {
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
		for entry, want := range map[string]bool{"rows": tt.wantRows, "foreign": true} {
			if _, err := os.Stat(filepath.Join(dir, entry)); (err == nil) != want {
				t.Errorf("%s: %s exists = %v, want %v", name, entry, err == nil, want)
			}
		}
	}
}
