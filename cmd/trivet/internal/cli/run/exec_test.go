package run

import (
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/local/session"
)

func TestSelectSession(t *testing.T) {
	dir := t.TempDir()
	for _, info := range []session.Info{
		{Namespace: "shop", Workloads: []string{"checkout", "cart"}},
		{Namespace: "shop", Workloads: []string{"web"}},
		{Namespace: "staging", Workloads: []string{"web"}},
	} {
		s := session.NewServer()
		defer s.Close(nil)
		if err := s.Serve(dir, info, session.Setup{}, func() {}); err != nil {
			t.Fatal(err)
		}
	}
	for _, tt := range []struct{ workload, namespace, project, want string }{
		{want: "3 sessions are running: "},
		{workload: "svc/checkout", want: "shop/checkout+cart"},
		{workload: "cart", want: "shop/checkout+cart"},
		{workload: "web", want: "2 sessions are running: "},
		{workload: "web", namespace: "staging", project: "workload: checkout", want: "staging/web"},
		{workload: "db", want: "no session matches"},
		{project: "workload: deploy/checkout", want: "shop/checkout+cart"},
		{project: "intercepts: {checkout: {port: 8080}}", want: "shop/checkout+cart"},
		{project: "workload: db", want: "3 sessions are running: "},
	} {
		t.Chdir(t.TempDir())
		if tt.project != "" {
			if err := os.WriteFile("trivet.yaml", []byte(tt.project), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		a := cli.NewApp(nil, io.Discard, io.Discard, func(name string) (string, bool) {
			value, ok := map[string]string{"TRIVET_CONFIG": filepath.Join(dir, "context.yaml")}[name]
			return value, ok
		})
		a.Flags.Namespace = tt.namespace
		var got string
		if s, err := (&selector{workload: tt.workload}).find(t.Context(), a); err != nil {
			got = err.Error()
		} else {
			got = describe(s)
		}
		if !strings.HasPrefix(got, tt.want) {
			t.Errorf("%+v: got %s", tt, got)
		}
	}
}

func TestSuggestedFlagsTellSessionsApart(t *testing.T) {
	var sessions []*session.Session
	for pid, workload := range []string{"cart", "web", "web"} {
		sessions = append(sessions, &session.Session{Info: session.Info{Pid: pid, Workloads: []string{workload}}})
	}
	if got, want := strings.Join(suggestFlags(sessions), ", "), "-w cart, --pid 1, --pid 2"; got != want {
		t.Errorf("flags = %s, want %s", got, want)
	}
}

func TestMoveIsOnlyNoted(t *testing.T) {
	var got []string
	report := reportMoves(func(error) { got = append(got, "warning") }, func(error) { got = append(got, "recovery") },
		func(error) { got = append(got, "note") })
	for _, s := range []client.PortStatus{{Pod: "a"}, {Pod: "b"}, {Err: io.EOF}, {Err: io.ErrClosedPipe}, {Pod: "c"}, {Pod: "d"}} {
		report(s)
	}
	if got, want := strings.Join(got, " "), "note warning note recovery note"; got != want {
		t.Errorf("reports = %s, want %s", got, want)
	}
}
