//go:build e2e

package kubernetes

import (
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"trivet/test/kit/kubetest"
	"trivet/test/kit/needs"
	"trivet/test/kit/shop"
	"trivet/test/kit/wait"
)

var mixedRequests = flag.Int("mixed-requests", 100_000, "the number of requests that TestRequestsMatchLogs sends")

// customer stands for the test's own process.
const customer = "(customer)"

var routeLabel = regexp.MustCompile(`\{~\w+\}`)

// A tracedRequest holds the columns of the table "requests" that the shop's logs determine.
type tracedRequest struct {
	Workload, Side, Peer, Protocol string
	TLS                            bool
	Operation, Route, Status       string
	TraceID                        string
}

// A ledger counts requests.
type ledger map[tracedRequest]int

// add counts r on the side of the client and on that of the server.
func (l ledger) add(client, server string, r tracedRequest) {
	r.Workload, r.Side, r.Peer = client, "client", server
	if client == customer {
		client = "" // it is on no node
	} else {
		l[r]++
	}
	r.Workload, r.Side, r.Peer = server, "server", client
	l[r]++
}

// TestRequestsMatchLogs is not parallel because it keeps the cores busy and changes the chart's values.
func TestRequestsMatchLogs(t *testing.T) {
	needs.Proof(t)
	ns := createNamespace(t, metav1.ObjectMeta{Name: "mixed"})
	s := shop.StartMixed(t, cluster, ns.name)
	admin := newAdmin(t)

	// The programs and their connections are older than the module.
	discardInstallation()
	run(t, kubetest.Laptop, "helm", "upgrade", kubetest.Namespace, cluster.Chart(), "-n", kubetest.Namespace,
		"--reuse-values", "--set", "requests.enabled=true,requests.tls=true")
	awaitTrivet(t)
	wait.For(t, 2*timeout, "every program is traced", func() error {
		_, _, err := compareRequests(t, admin, s, ns, 200, false, 5*time.Second)
		if err != nil {
			t.Logf("%.500v", err)
		}
		return err
	})

	rows, lost, err := compareRequests(t, admin, s, ns, *mixedRequests, true, 2*timeout)
	t.Logf("%d requests have %d right rows, and %d are counted as lost\n%s", *mixedRequests, rows, lost, admin.mustTrivet(t, "module", "status", "requests"))
	must(t, err)

	const leaks = `SELECT * FROM requests WHERE concat(operation, route, statement, status) LIKE '%secret%' LIMIT 5`
	if out := admin.mustTrivet(t, "sql", "-n", ns.name, "-o", "jsonl", leaks); strings.TrimSpace(out) != "" {
		t.Errorf("rows hold secrets:\n%s", out)
	}
}

// compareRequests sends n requests, and gives their rows some time to agree with the logs.
func compareRequests(t *testing.T, u *user, s *shop.Mixed, ns namespace, n int, withGRPC bool, patience time.Duration) (rows, lost int, err error) {
	t.Helper()
	start := time.Now()
	orders, err := s.Send(t.Context(), n, withGRPC)
	must(t, err)
	t.Logf("sent %d requests in %v", n, time.Since(start).Round(time.Second))
	for deadline := time.Now().Add(patience); ; {
		last := time.Now().After(deadline)
		var want ledger
		if want, err = readLogs(t, s, orders); err == nil {
			rows, lost, err = checkRows(want, readRows(t, u, ns, start))
		}
		if err == nil || last {
			return rows, lost, err
		}
	}
}

// readLogs returns the requests that the orders have caused, according to those who took part.
func readLogs(t *testing.T, s *shop.Mixed, orders []shop.Order) (ledger, error) {
	t.Helper()
	logs := make(map[string]map[string][][]string)
	for _, workload := range []string{"ingress", "checkout", "cart", "catalog", "orders"} {
		logs[workload] = s.Log(t, workload)
	}
	stores := map[string]string{"postgres": "postgres", "mysql": "mariadb", "redis": "kv"}
	want := make(ledger)
	for _, o := range orders {
		r := tracedRequest{Protocol: "http", TLS: o.TLS, Operation: o.Method, Route: "/" + o.Action + "/{id}", Status: o.Status, TraceID: o.ID}
		lines := logs["ingress"][o.ID]
		if o.Workload == "payments" {
			r.Protocol, r.Operation, r.Route = "grpc", "Check", "/grpc.health.v1.Health/Check"
			o.Status = "200"
		}
		if len(lines) != 1 || lines[0][0] != o.Status {
			return nil, fmt.Errorf("the ingress has logged %q for %+v", lines, o)
		}
		want.add(customer, "ingress", r)

		r.TLS = o.TLS && o.Workload != "orders" && o.Workload != "payments"
		if o.Workload == "payments" {
			want.add("ingress", o.Workload, r)
		}
		if o.Workload == "payments" || o.Workload == "ingress" {
			continue
		}
		lines = logs[o.Workload][o.ID]
		if len(lines) != 1 {
			return nil, fmt.Errorf("%s has logged %q for %+v", o.Workload, lines, o)
		}
		r.Status = lines[0][0]
		want.add("ingress", o.Workload, r)
		switch call := lines[0][1:]; {
		case o.Action == "relay":
			r.Route, r.Status = "/file/{id}", strings.Join(call[2:], " ")
			if served := logs["ingress"]["relay-"+o.ID]; len(served) != 1 || served[0][0] != r.Status {
				return nil, fmt.Errorf("the ingress has logged %q, and %s has logged %q, for %+v", served, o.Workload, call, o)
			}
			want.add(o.Workload, "ingress", r)
		case len(call) > 0:
			want.add(o.Workload, stores[call[0]], tracedRequest{Protocol: call[0], Operation: call[1], Status: strings.Join(call[2:], "")})
		}
	}
	return want, nil
}

// readRows counts the rows of the shop.
func readRows(t *testing.T, u *user, ns namespace, start time.Time) ledger {
	t.Helper()
	const query = `SELECT workload, side, protocol, tls, operation, route, status, trace_id AS traceID, weight,
		coalesce(peer_workload, peer_service) AS peer, outcome FROM requests ` +
		`WHERE protocol != 'dns' AND (protocol NOT IN ('tls', 'unknown') OR outcome = 'undecoded')`
	got := make(ledger)
	r := u.trivet(t, "sql", "-o", "jsonl", "--since", start.Format(time.RFC3339Nano), "-n", ns.name, query)
	if r.Err != "" {
		t.Logf("sql: exit %d: %s", r.Code, r.Err)
	}
	for line := range strings.Lines(r.Out) {
		var row struct {
			tracedRequest
			Weight  json.Number
			Outcome string
		}
		must(t, json.Unmarshal([]byte(line), &row))
		row.Route = routeLabel.ReplaceAllString(row.Route, "{id}") // the first few IDs might be routes
		weight, err := row.Weight.Int64()
		must(t, err)
		switch {
		case row.Status == "lost":
			row.tracedRequest = tracedRequest{Workload: row.Workload, Side: row.Side, Status: row.Status}
		case row.Outcome == "unanswered":
			row.Status = row.Outcome
		case row.Protocol == "postgres" && row.Operation == "EXECUTE" && row.Outcome == "error" && (row.Workload == "orders" || row.Peer == "orders"):
			// JDBC may have prepared the statement before the module started. Only a success names its verb.
			row.Operation = "INSERT"
		}
		got[row.tracedRequest] += int(weight)
	}
	return got
}

// checkRows reports rows that are wrong or repeated, and requests that have neither a row nor
// one that counts them as lost. At most one in a hundred may be lost.
func checkRows(want, got ledger) (right, lost int, err error) {
	// problems are counted without the trace IDs.
	problems := make(map[string]int)
	complain := func(what string, r tracedRequest, n int) {
		r.TraceID = ""
		problems[fmt.Sprintf("%s %v", what, r)] += n
	}
	for r, n := range got {
		if n > want[r] && r.Status != "lost" {
			complain("surplus", r, n-want[r])
		}
	}
	for r, n := range want {
		right += min(n, got[r])
		missing := max(n-got[r], 0)
		excuse := tracedRequest{Workload: r.Workload, Side: r.Side, Status: "lost"}
		excused := min(missing, got[excuse])
		got[excuse] -= excused
		lost += excused
		if missing > excused {
			complain("missing", r, missing-excused)
		}
	}
	for _, problem := range slices.Sorted(maps.Keys(problems)) {
		err = errors.Join(err, fmt.Errorf("%d %s", problems[problem], problem))
	}
	if lost > right/100 {
		err = errors.Join(err, fmt.Errorf("%d rows are lost, and only %d are right", lost, right))
	}
	return right, lost, err
}
