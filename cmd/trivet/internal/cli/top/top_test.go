//go:build linux

package top

import (
	"encoding/json"
	"fmt"
	"regexp"
	"strings"
	"testing"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/google/go-cmp/cmp"

	"trivet/client/rows/requeststats"
	"trivet/cmd/trivet/internal/cli/clitest"
	"trivet/internal/render"
	modulev1 "trivet/proto/trivet/module/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/test/kit/rowtest"
	"trivet/test/kit/wait"
)

func TestMain(m *testing.M) { clitest.Main(m, NewCommand) }

type row = rowtest.Request

func newFixture(t *testing.T) (*clitest.Fixture, *rowtest.Node) {
	fx := clitest.New(t, 1, NewCommand)
	fx.Env["TRIVET_CONTEXT"] = "shop-operator"
	return fx, rowtest.AddNode(t, fx.Manager, "node-1")
}

// addShop records five faults, each in a few percent of one route, among many probes.
func addShop(m *rowtest.Module) {
	const ms = time.Millisecond
	call := func(from, to string, good, bad int, r row, status, outcome string, latency time.Duration) {
		failed := r
		failed.Status, failed.Outcome, failed.Latency = status, outcome, latency
		for r, n := range map[row]int{r: good, failed: bad} {
			r.Workload, r.Pod, r.Client, r.PeerWorkload = from, from[len("shop/"):]+"-0", true, to
			m.AddRequests(n, r)
			if to != "" && r.Outcome != "unanswered" {
				r.Workload, r.Pod, r.Client, r.PeerWorkload = to, "", false, from
				m.AddRequests(n, r)
			}
		}
	}
	order := row{Operation: "POST", Route: "/order", Latency: 4 * ms}
	call("shop/web", "shop/checkout", 480, 20, order, "500", "error", 4*ms)
	order.Workload = "shop/web"
	m.AddRequests(480, order)
	order.Status, order.Outcome = "500", "error"
	m.AddRequests(21, order)
	call("shop/web", "shop/checkout", 490, 10, row{Operation: "GET", Route: "/price"}, "200", "ok", 90*ms)
	sql := func(operation, rest string) row {
		return row{Protocol: "postgres", Operation: operation, Statement: operation + rest}
	}
	call("shop/checkout", "shop/postgres", 480, 20, sql("INSERT", " INTO orders VALUES (?)"), "23505", "error", ms)
	call("shop/worker", "shop/postgres", 97, 3, sql("SELECT", " sum(total) FROM orders"), "", "ok", 800*ms)
	call("shop/checkout", "", 198, 2, row{Protocol: "dns", Operation: "A", Route: "ship.example", PeerAddress: "10.96.0.10:53"}, "retried", "error", 5*time.Second)
	call("shop/checkout", "shop/stock", 0, 15, row{Operation: "GET", Route: "/stock/{id}"}, "", "unanswered", 10*time.Second)
	m.AddRequests(30000, row{Workload: "shop/checkout", Pod: "checkout-0", Operation: "GET", Route: "/healthz", Latency: ms / 5})
	m.AddRequests(4, row{Workload: "shop/billing", Client: true, Protocol: "tls", Outcome: "undecoded", Status: "encrypted"})
	m.AddRequests(300, row{Workload: "bank/ledger", Protocol: "grpc", Route: "/bank.Ledger/Post", Outcome: "error", Status: "UNAVAILABLE"})
}

var timeOfDay = regexp.MustCompile(`\d\d:\d\d:\d\d`)

func wantOutput(t *testing.T, fx *clitest.Fixture, line, want string) {
	t.Helper()
	out, stderr, code := fx.Run(strings.Fields(line)...)
	got := "\n" + timeOfDay.ReplaceAllString(out, "12:00:00") + stderr
	if code != 0 {
		got += fmt.Sprintf("exit %d\n", code)
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("trivet %s printed%s\n(-want +got):\n%s", line, got, diff)
	}
}

func TestFindsFaults(t *testing.T) {
	fx, n := newFixture(t)
	addShop(n.StartRequests())
	wantOutput(t, fx, "top", `
Requests in namespace shop in the 5m before 12:00:00

WORKLOAD  REQ/S  ERRORS  UNANSWERED  P50    P99    CALLS/S  FAILED CALLS
checkout  103    0.065%  0%          0.2ms  3.9ms  2.4      5.2%
web       1.7    4.2%    0%          3.9ms  3.9ms  3.3      2%
worker    -      -       -           -      -      0.33     0%
postgres  2      3.3%    0%          1ms    1ms    -        -
billing   -      -       -           -      -      -        -

WHERE                      REQUEST                        PROBLEM                    COUNT
checkout                   POST /order                    4% errors: HTTP 500        20 of 500
web                        POST /order                    4.2% errors: HTTP 500      21 of 501
checkout -> postgres       INSERT INTO orders VALUES (?)  4% errors: SQLSTATE 23505  20 of 500
checkout -> stock          GET /stock/{id}                100% unanswered            15 of 15
checkout -> 10.96.0.10:53  A ship.example                 1% errors: DNS timeout     2 of 200
worker -> postgres         SELECT sum(total) FROM orders  3% over 50ms, up to 800ms  3 of 100
checkout                   GET /price                     2% over 50ms, up to 90ms   10 of 500

Next:
  trivet top checkout
  trivet catch checkout --status 5xx --route 'POST /order'
Warning: some traffic could not be decoded and is not counted: billing (4, mostly "encrypted")
Note: the requests of billing have only just begun. One that hangs appears after 10s, so look again.
`)
	wantOutput(t, fx, "top -n shop checkout", `
Requests of shop/checkout in the 5m before 12:00:00

ROUTE         REQ/S  ERRORS  UNANSWERED  P50    P99
POST /order   1.7    4%      0%          3.9ms  3.9ms
GET /price    1.7    0%      0%          1ms    89ms
GET /healthz  100    0%      0%          0.2ms  0.2ms

DEPENDENCY                       REQ/S  ERRORS  UNANSWERED  P50  P99
postgres (postgres)              1.7    4%      0%          1ms  1ms
  INSERT INTO orders VALUES (?)  1.7    4%      0%          1ms  1ms
10.96.0.10:53 (dns)              0.67   1%      0%          1ms  1ms
  A ship.example                 0.67   1%      0%          1ms  1ms
stock (http)                     0.05   0%      100%        -    -
  GET /stock/{id}                0.05   0%      100%        -    -

WHERE                      REQUEST                        PROBLEM                    COUNT
checkout                   POST /order                    4% errors: HTTP 500        20 of 500
checkout -> postgres       INSERT INTO orders VALUES (?)  4% errors: SQLSTATE 23505  20 of 500
checkout -> stock          GET /stock/{id}                100% unanswered            15 of 15
checkout -> 10.96.0.10:53  A ship.example                 1% errors: DNS timeout     2 of 200
checkout                   GET /price                     2% over 50ms, up to 90ms   10 of 500

Next:
  trivet catch checkout -n shop --status 5xx --route 'POST /order'
Note: the requests of checkout have only just begun. One that hangs appears after 10s, so look again.
`)
	wantOutput(t, fx, "top stock", `
Requests of shop/stock in the 5m before 12:00:00

CALLER    REQ/S  ERRORS  UNANSWERED  P50  P99
checkout  0.05   0%      100%        -    -
`)
	out, _, _ := fx.Run("top", "-A", "--since", "1h", "--context", "shop-operator")
	for _, want := range []string{
		"bank/ledger ", "shop/checkout -> shop/postgres",
		"trivet top ledger -n bank --context shop-operator --since 1h\n", "catch ledger -n bank --context shop-operator --status UNAVAILABLE --route /bank.Ledger/Post\n",
	} {
		if !strings.Contains(out, want) {
			t.Errorf("top -A lacks %q:\n%s", want, out)
		}
	}
}

func TestWaitsForStartingModule(t *testing.T) {
	fx, n := newFixture(t)
	fx.Manager.Change(func() {
		starting := &modulev1.Instance{Node: "node-1", State: modulev1.InstanceState_INSTANCE_STATE_STARTING}
		fx.Manager.Modules = []*modulev1.Module{{Name: "requests", Deployed: true, Instances: []*modulev1.Instance{starting}}}
	})
	top := fx.Start("top", "-A")
	wait.Until(t, "top looks again", func() bool { return len(fx.Manager.Calls("List")) > 1 })
	addShop(n.StartRequests())
	if code := top.Wait(); code != 0 {
		t.Errorf("top exited with %d", code)
	}

	rowtest.AddNode(t, fx.Manager, "node-2")
	if _, stderr, _ := fx.Run("top", "-A"); !strings.Contains(stderr, "on node node-2, where the module requests has not started yet\n") {
		t.Errorf("top does not explain the second node:\n%s", stderr)
	}
}

func TestExplainsEmptyResult(t *testing.T) {
	fx, n := newFixture(t)
	wantOutput(t, fx, "top", `
Error: requests are not being recorded: the module requests is not deployed
Hint:  an operator can run 'trivet module deploy requests', or upgrade the Helm release with --set requests.enabled=true
exit 3
`)
	n.StartRequests()
	wantOutput(t, fx, "top -n shpo", `
Error: namespace "shpo" has no workloads and no recent requests
Hint:  select a namespace with -n, or all with -A
exit 3
`)
	fx.Manager.Change(func() {
		fx.Manager.Workloads = []*operatorv1.Workload{{
			Namespace: "shop", Name: "checkout", Kind: "Deployment", ServicePorts: []*operatorv1.ServicePort{{Service: "till"}},
		}}
	})
	wantOutput(t, fx, "top chekout", `
Error: workload "chekout" not found in namespace "shop"
Hint:  did you mean checkout?
exit 3
`)
	for _, ref := range []string{"checkout", "deploy/checkout", "deployments.apps/checkout", "svc/till"} {
		wantOutput(t, fx, "top "+ref, `
No requests of shop/checkout in the last 5m. Send a request, or look further back with --since 1h.
`)
	}
	wantOutput(t, fx, "top -n shop svc/unknown", `
Error: workload "svc/unknown" not found in namespace "shop"
Hint:  run 'trivet -n shop list' to see the workloads
exit 3
`)
	wantOutput(t, fx, "top -n shop -A", `
Error: --namespace cannot be used with --all-namespaces
Hint:  leave out one of them
exit 2
`)
}

func TestWorstProblemStaysFirst(t *testing.T) {
	fx, n := newFixture(t)
	m := n.StartRequests()
	m.AddRequests(60, row{Workload: "shop/stock", Client: true, PeerWorkload: "shop/db", Protocol: "postgres", Statement: "SELECT ?", Latency: time.Second})
	m.AddRequests(700, row{Workload: "shop/stock", Route: "/stock"})
	m.AddRequests(60, row{Workload: "shop/stock", Route: "/stock", Latency: time.Second / 2})
	out, _, _ := fx.Run("top")
	if !regexp.MustCompile(`SELECT \? +100% over .*\nstock +/stock `).MatchString(out) {
		t.Errorf("the statement is not above the route:\n%s", out)
	}
}

func TestSuggestsWhatCanWork(t *testing.T) {
	const slow = 200 * time.Millisecond
	for name, c := range map[string]struct {
		n    int
		bad  row
		want string
	}{
		"one slow call":  {1, row{Operation: "GET", Route: "/a/{id}", Latency: 53 * time.Millisecond}, ""},
		"two slow calls": {2, row{Operation: "GET", Route: "/a/{id}", Latency: slow}, ""},
		"slow route":     {3, row{Operation: "GET", Route: "/a/{id}", Latency: slow}, "trivet catch api --slower-than 50ms --route 'GET /a/{id}'\n  trivet profile api"},
		"slow database":  {3, row{Protocol: "postgres", Statement: "SELECT ?", Latency: slow}, "trivet profile api"},
		"no path":        {1, row{Operation: "GET", Outcome: "error", Status: "500"}, "trivet catch api --status 5xx"},
		"not HTTP":       {1, row{Protocol: "redis", Operation: "GET", Outcome: "error", Status: "ERR"}, ""},
		"only a client":  {1, row{Client: true, Route: "/a", Outcome: "error", Status: "500"}, ""},
		"inside TLS":     {1, row{TLS: true, Route: "/a", Outcome: "error", Status: "500"}, ""},
	} {
		t.Run(name, func(t *testing.T) {
			fx, n := newFixture(t)
			m := n.StartRequests()
			c.bad.Workload = "shop/api"
			good := c.bad
			good.Latency, good.Outcome, good.Status = 0, "", ""
			m.AddRequests(4, good)
			m.AddRequests(c.n, c.bad)
			out, _, _ := fx.Run("top", "api")
			if _, next, _ := strings.Cut(out, "Next:"); strings.TrimSpace(next) != c.want || !strings.Contains(out, "shop/api") {
				t.Errorf("want the next step %q:\n%s", c.want, out)
			}
		})
	}
}

func TestMissingNodeFails(t *testing.T) {
	fx, n := newFixture(t)
	n.StartRequests().AddRequests(1, row{Workload: "shop/web"})
	rowtest.AddNode(t, fx.Manager, "node-2").Stop()
	fx.Manager.Change(func() { fx.Manager.Nodes[1].Connected = false })
	out, stderr, code := fx.Run("top")
	if !strings.Contains(out, "web") || !strings.Contains(stderr, "node-2") || code != render.ExitFailure {
		t.Errorf("exit %d:\n%s%s", code, out, stderr)
	}
}

func TestHostileText(t *testing.T) {
	const evil = "\x1b]0;x\a\u009b2J\r\n\u202e\xff'$(id)"
	fx, n := newFixture(t)
	m := n.StartRequests()
	for _, workload := range []string{"shop/web", "shop/" + evil, evil + "/"} {
		for _, outcome := range []string{"error", "undecoded"} {
			r := row{Workload: workload, Pod: evil, Command: evil, Protocol: "grpc", Route: evil, Status: evil, Outcome: outcome, PeerService: evil + "/" + evil}
			m.AddRequests(1, r)
			r.Client, r.Protocol, r.Operation = true, evil, evil
			m.AddRequests(1, r)
		}
	}
	for _, args := range []string{"-A", "web", "web -o wide", "-o json", "-o yaml", "-o jsonl"} {
		out, stderr, code := fx.Run(strings.Fields("top " + args)...)
		text := out + stderr
		if code != 0 || !utf8.ValidString(text) || strings.ContainsFunc(text, func(r rune) bool { return r != '\n' && !unicode.IsPrint(r) }) {
			t.Errorf("top %s: exit %d: %q", args, code, text)
		}
		if _, next, _ := strings.Cut(out, "Next:"); strings.Count(next, "$(id)") != strings.Count(next, `'\''$(id)'`) {
			t.Errorf("top %s suggests %s", args, next)
		}
	}
}

// A screen of 80 by 24 shows each fault, even beside 200 failing workloads.
func TestFitsSmallScreen(t *testing.T) {
	fx, n := newFixture(t)
	m := n.StartRequests()
	addShop(m)
	for i := range 200 {
		m.AddRequests(1, row{Workload: fmt.Sprint("shop/w", i), Route: "/", Outcome: "error", Status: "503"})
	}
	out, _, _ := fx.Run("top", "-o", "json")
	p := &page{query: requeststats.Query{Namespace: "shop", Period: requeststats.DefaultPeriod}, target: requeststats.Endpoint.Name}
	if err := json.Unmarshal([]byte(out), &p.Report); err != nil {
		t.Fatal(err)
	}
	lines := p.fit(render.Table, 79, 23)
	screen := strings.Join(lines, "\n")
	for _, want := range []string{"Requests in", "COUNT", "POST /order", "SQLSTATE 23505", "DNS timeout", "unanswered", "GET /price", "SELECT s", "more;"} {
		if len(lines) > 23 || !strings.Contains(screen, want) {
			t.Errorf("the screen is too long or lacks %q:\n%s", want, screen)
		}
	}
}

func TestFormatShare(t *testing.T) {
	for want, n := range map[string]uint64{"0%": 0, "<0.01%": 1, "0.012%": 120, "4%": 40_000, "10%": 99_990, "99%": 999_999, "100%": 1_000_000} {
		if got := formatShare(n, 1_000_000); got != want {
			t.Errorf("%d in a million is %s, want %s", n, got, want)
		}
	}
}
