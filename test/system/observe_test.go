//go:build e2e

package system

import (
	"errors"
	"fmt"
	"io"
	"os/exec"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"

	"trivet/client"
	"trivet/dev/devenv"
	"trivet/internal/auth/provision"
	"trivet/internal/errs"
	"trivet/internal/output/render"
	"trivet/internal/rows/rowproto"
	rowv1 "trivet/proto/trivet/row/v1"
	"trivet/proto/trivet/row/v1/rowsvc"
	"trivet/test/kit/harness"
	"trivet/test/kit/netnstest"
	"trivet/test/kit/wait"
)

// A shellPod is a shell in a network namespace, with its entry in a workloads file.
type shellPod struct {
	entry string
	stdin io.Writer
	pid   int
}

// startShellPod passes flags to nsenter.
func startShellPod(t *testing.T, namespace, name string, ns *netnstest.Namespace, end netnstest.End, flags ...string) *shellPod {
	cmd := exec.CommandContext(t.Context(), "nsenter", append(flags, "--net="+ns.Path, "bash")...)
	stdin, err := cmd.StdinPipe()
	if err := errors.Join(err, cmd.Start()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = cmd.Wait() }) // it is killed
	return &shellPod{stdin: stdin, pid: cmd.Process.Pid, entry: fmt.Sprintf(
		"\n- {namespace: %s, name: %s, pods: [{name: %[2]s-0, netns: %s, ip: %s, containers: [{name: sh, pid: %d}]}]}",
		namespace, name, ns.Path, end.V4, cmd.Process.Pid)}
}

// connect tries a port at which nothing listens.
func (p *shellPod) connect(t *testing.T, address any, port int) {
	p.run(t, fmt.Sprintf("(: </dev/tcp/%s/%d) 2>/dev/null", address, port))
}

func (p *shellPod) run(t *testing.T, command string) {
	if _, err := fmt.Fprintln(p.stdin, command); err != nil {
		t.Fatal(err)
	}
}

func TestObserve(t *testing.T) {
	c := harness.StartServers(t)
	c.Modules = true
	shopNet, bankNet := netnstest.New(t), netnstest.New(t)
	shopEnd, bankEnd := netnstest.Connect(t, shopNet, bankNet)
	web, ledger := startShellPod(t, "shop", "web", shopNet, shopEnd), startShellPod(t, "bank", "ledger", bankNet, bankEnd)
	farNet := netnstest.New(t)
	_, farEnd := netnstest.Connect(t, shopNet, farNet)
	far := startShellPod(t, "data", "db", farNet, farEnd)
	c.AddNode(t, "near", []byte("workloads:"+web.entry+ledger.entry))
	farNode := c.AddNode(t, "far", []byte("workloads:"+far.entry))
	asOperator := func(args ...string) {
		t.Helper()
		if r := c.Trivet(t, harness.OperatorContext, args...); r.Code != 0 {
			t.Fatalf("%q: exit %d, %s", args, r.Code, r.Err)
		}
	}
	asDeveloper := func(args ...string) harness.Result { return c.Trivet(t, harness.ClientContext, args...) }
	query := []string{"sql", "-o", "jsonl", `SELECT group_concat(row, ', ') AS rows FROM (SELECT DISTINCT
		workload || ':' || remote_port || '>' || ifnull(peer_namespace || '/' || peer_workload, '?') AS row FROM "tcp-connect" ORDER BY 1)`}
	awaitRows := func(want string) {
		t.Helper()
		wait.For(t, waitTimeout, "the developer reads "+want, func() error {
			web.connect(t, bankEnd.V4, 1)
			web.connect(t, farEnd.V4, 2)
			web.connect(t, "127.0.0.1", 3)
			ledger.connect(t, shopEnd.V4, 4)
			r := asDeveloper(query...)
			if r.Code != 0 {
				return errors.New(r.Err)
			}
			if got := harness.JSON[struct{ Rows string }](t, r).Rows; got != want {
				return fmt.Errorf("got %s; %s", got, r.Err)
			}
			return nil
		})
	}

	asOperator("admin", "policy", "set", "shop", "--namespaces", "shop", "--allow", "connect")
	asDeveloper("sql", "SELECT 1").WantFailure(t, render.ExitDenied, `does not allow "observe"`, "trivet admin policy allow shop observe")
	asOperator("admin", "policy", "allow", "shop", "observe")
	asDeveloper("module", "watch", "requests").WantFailure(t, render.ExitNotFound, "not found", "requests.enabled=true")
	asOperator("module", "deploy", "tcp-connect")
	awaitRows("web:1>?, web:2>?, web:3>shop/web")
	asDeveloper("module", "watch", "tcp-connect", "-n", "bank").WantFailure(t, render.ExitDenied, `"observe" on namespace bank`, "trivet admin policy set")
	asOperator("admin", "policy", "set", "data", "--namespaces", "data", "--allow", "observe")
	awaitRows("web:1>?, web:2>data/db, web:3>shop/web")
	asOperator("admin", "policy", "delete", "data")

	// The other node is neither needed nor named.
	if err := farNode.Kill(); err != nil {
		t.Fatal(err)
	}
	awaitRows("web:1>?, web:2>?, web:3>shop/web")
	pool, err := client.Dial(t.Context(), client.Context{
		Servers: c.ServerAddrs(0), Credentials: c.CredentialsDir(provision.ClientsDir, devenv.UserName()),
	}, client.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer pool.Close()
	if _, err := pool.DialRows(t.Context(), []string{"far"}, ""); errs.Code(err) != codes.NotFound {
		t.Errorf("DialRows(far) = %v, want the error for an unknown node", err)
	}

	// This client does nothing by itself, so the node must filter and end the watch.
	conns, err := pool.DialRows(t.Context(), []string{"near"}, "")
	if err != nil {
		t.Fatal(err)
	}
	defer conns[0].Close()
	watch, err := rowsvc.NewRowsClient(conns[0]).Watch(harness.Deadline(t, waitTimeout),
		&rowv1.WatchRequest{Module: "tcp-connect", Columns: []string{"namespace"}})
	if err != nil {
		t.Fatal(err)
	}
	for rows := 0; err == nil; {
		var resp *rowv1.WatchResponse
		resp, err = watch.Recv()
		block, decodeErr := rowproto.DecodeBlock(resp.GetBlock())
		if decodeErr != nil {
			t.Fatal(decodeErr)
		}
		for row := range block.Rows() {
			rows++
			if namespace := string(row[0].Bytes); namespace != "shop" {
				t.Errorf("watched a row of namespace %q", namespace)
			}
			if rows == 10 {
				asOperator("admin", "policy", "set", "shop", "--namespaces", "shop", "--allow", "connect")
			}
		}
		if rows < 10 && err != nil {
			t.Fatalf("the watch ended after %d rows: %v", rows, err)
		}
		ledger.connect(t, shopEnd.V4, 4)
		web.connect(t, bankEnd.V4, 1)
	}
	if errs.Code(err) != codes.PermissionDenied || !strings.Contains(err.Error(), "observe") {
		t.Errorf("the watch ended with %v, want a revocation", err)
	}
}
