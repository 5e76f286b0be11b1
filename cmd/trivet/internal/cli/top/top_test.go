//go:build linux

package top

import (
	"encoding/json"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/google/go-cmp/cmp"

	"trivet/cmd/trivet/internal/cli/clitest"
	"trivet/internal/output/render"
	"trivet/local/diagnosis"
	"trivet/local/requeststats"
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

// addEach adds a row for each of the last seconds. change may alter it.
func addEach(m *rowtest.Module, now time.Time, seconds int, r row, change func(age int, r *row)) {
	for age := seconds; age > 0; age-- {
		r := r
		r.Time = now.Add(-time.Duration(age) * time.Second)
		if change != nil {
			change(age, &r)
		}
		m.AddRequests(1, r)
	}
}

// addShop records four minutes, with three faults in the last one, among many probes.
func addShop(m *rowtest.Module) {
	const ms = time.Millisecond
	now := time.Now()
	// add records a request at its server, and at its client unless that is empty.
	add := func(from, to string, r row, change func(int, *row)) {
		if to != "" {
			r.Workload, r.PeerWorkload = to, from
			addEach(m, now, 240, r, change)
		}
		if from != "" {
			r.Workload, r.PeerWorkload, r.Client = from, to, true
			addEach(m, now, 240, r, change)
		}
	}
	fail := func(status string, every int) func(int, *row) {
		return func(age int, r *row) {
			if age <= 60 && (age-1)%every == 0 {
				r.Outcome, r.Status = "error", status
			}
		}
	}
	order := row{Operation: "POST", Route: "/order", Latency: 4 * ms}
	add("", "shop/web", order, fail("500", 1))
	add("shop/web", "shop/checkout", order, fail("500", 1))
	add("shop/checkout", "shop/postgres", row{Protocol: "postgres", Operation: "INSERT", Statement: "INSERT INTO orders VALUES (?)"}, fail("23505", 1))
	add("", "shop/search", row{Operation: "GET", Route: "/find"}, func(age int, r *row) {
		if age <= 60 {
			r.Latency = 400 * ms
		}
	})
	add("shop/worker", "", row{Protocol: "dns", Operation: "A", Route: "mail.shop.svc.cluster.local", PeerAddress: "10.96.0.10:53"}, fail("SERVFAIL", 3))
	add("", "shop/checkout", row{Operation: "GET", Route: "/healthz", Latency: ms / 5, Weight: 100}, nil)
	add("", "bank/ledger", row{Protocol: "grpc", Route: "/bank.Ledger/Post"}, fail("UNAVAILABLE", 1))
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

// wantMatches checks that the output of a command has the patterns in order.
func wantMatches(t *testing.T, fx *clitest.Fixture, line string, patterns ...string) (out string) {
	t.Helper()
	out, stderr, code := fx.Run(strings.Fields(line)...)
	t.Logf("trivet %s\n%s%s", line, out, stderr)
	if code != 0 || stderr != "" {
		t.Errorf("trivet %s: exit %d, want 0 and no warning", line, code)
	}
	rest := out
	for _, pattern := range patterns {
		if at := regexp.MustCompile("(?m)" + pattern).FindStringIndex(rest); at != nil {
			rest = rest[at[1]:]
		} else {
			t.Errorf("trivet %s: %s is missing or out of order", line, pattern)
		}
	}
	return out
}

func TestFindsFaults(t *testing.T) {
	fx, n := newFixture(t)
	addShop(n.StartRequests())
	statement := []string{
		`^Since \S+, postgres .*INSERT.*unique violation`,
		`^  Evidence: INSERT INTO orders VALUES \(\?\): 60 of 60 `,
		`^  Effects:  in checkout, POST /order: 60 of 60 .*HTTP 500`,
		`^            in web, POST /order`,
		`^  Next:     trivet catch checkout --status 5xx --route 'POST /order'( -n shop)?$`,
	}
	wantMatches(t, fx, "top", `^Requests in namespace shop in the \S+ before \S+, during the trouble$`, `^web +\S+ +(100|9\d)% `)
	wantMatches(t, fx, "top --since 5m", slices.Concat([]string{
		`^Requests in namespace shop in the 5m([1-5]s)? before \S+$`,
		`^WORKLOAD +REQ/S +ERRORS +UNANSWERED +P50 +P99 +CALLS/S +FAILED CALLS$`,
		`^checkout +(79|8[01]) +0.25% +0% +0.(19|2)ms +0.(19|2)ms +0.(79|8) +25%$`,
	}, statement)...)
	wantMatches(t, fx, "top", `^Since \S+, search .*slow`, `400ms instead of 1ms`, `trivet catch search --slower-than 200ms --route 'GET /find'$`)
	wantMatches(t, fx, "top", `^Since \S+, cluster DNS `, `server failure`, `kubectl get pods .* -n kube-system$`)
	out := wantMatches(t, fx, "top -n shop checkout", slices.Concat([]string{
		`^ROUTE +REQ/S`, `^POST /order +\S+ +(100|9\d)% `, `^GET /healthz +\d+ +0% `,
		`^DEPENDENCY`, `^postgres \(postgres\) +\S+ +(100|9\d)% `, `^  INSERT INTO orders VALUES \(\?\) +\S+ +(100|9\d)% `,
	}, statement)...)
	if strings.Count(out, "Since") != 1 || !strings.Contains(out, " -n shop\n") {
		t.Errorf("top checkout shows the causes of others, or drops -n:\n%s", out)
	}
	const all = "top -A --since 1h --context shop-operator"
	wantMatches(t, fx, all, `^bank/ledger `, `in shop/checkout, `)
	wantMatches(t, fx, all, `catch ledger --status UNAVAILABLE --route /bank.Ledger/Post -n bank --context shop-operator$`)
}

// A workload that hangs records nothing, so its callers' view is shown.
func TestShowsWaitingCallers(t *testing.T) {
	fx, n := newFixture(t)
	call := row{Workload: "shop/checkout", Client: true, PeerWorkload: "shop/stock", Operation: "GET", Route: "/stock"}
	addEach(n.StartRequests(), time.Now().Add(-time.Minute), 60, call, nil)
	// This snapshot is the latest for as long as the test may take.
	call.Time, call.Latency, call.Weight = time.Now().Add(time.Minute), 2*time.Minute, 7
	n.StartWaiting().AddRequests(1, call)
	wantMatches(t, fx, "top stock", `^checkout +\S+ +(-|0%) +(-|0%) +7 `)
	wantMatches(t, fx, "top stock --since 5m", `^CALLER +REQ/S +ERRORS +UNANSWERED +WAITING +P50`, `^checkout +0.2 +0% +0% +7 `)
}

func TestEndedAndHealthy(t *testing.T) {
	fx, n := newFixture(t)
	m := n.StartRequests()
	addEach(m, time.Now(), 240, row{Workload: "shop/web", Route: "/"}, nil)
	addEach(m, time.Now(), 240, row{Workload: "shop/api", Route: "/"}, func(age int, r *row) {
		if age > 120 && age < 150 {
			r.Outcome, r.Status = "error", "503"
		}
	})
	wantMatches(t, fx, "top web", `^No problems`)
	if out := wantMatches(t, fx, "top api", `ended`); strings.Contains(out, "Next:") {
		t.Errorf("top suggests a command that has nothing to add:\n%s", out)
	}
	wantMatches(t, fx, "top --since 1h", `^From \S+ to \S+, api .*HTTP 503.* ended`)
}

func TestShowsFailureWithoutFault(t *testing.T) {
	fx, n := newFixture(t)
	addEach(n.StartRequests(), time.Now(), 120, row{Workload: "shop/api", Operation: "GET", Route: "/a"}, func(age int, r *row) {
		if age == 60 {
			r.Outcome, r.Status = "error", "503"
		}
	})
	if out := wantMatches(t, fx, "top", `^  in api, GET /a: 1 of 120 failed with HTTP 503, last at `); strings.Contains(out, "No problems") {
		t.Error("top denies a failure")
	}
}

func TestUnknownOutcomesAreNoSuccess(t *testing.T) {
	fx, n := newFixture(t)
	m := n.StartRequests()
	addEach(m, time.Now(), 120, row{Workload: "shop/stock", Protocol: "grpc", Outcome: "unknown"}, nil)
	addEach(m, time.Now(), 120, row{Workload: "shop/vault", Protocol: "tls", Outcome: "unknown"}, nil)
	// What trivet never reads is told, but is no failure of the command.
	wantMatches(t, fx, "top vault", `^  in vault, the outcome of 120 requests is not known: the traffic is encrypted`)
	out, _, code := fx.Run("top", "stock")
	for _, want := range []string{`unnamed requests +\S+ +\? +100%`, `in stock, the outcome of 120 requests is not known: the status could not`} {
		if !regexp.MustCompile(want).MatchString(out) || strings.Contains(out, "No problems") || code != render.ExitFailure {
			t.Errorf("exit %d, want a partial failure and %s:\n%s", code, want, out)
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

func TestSuggestsWhatCanWork(t *testing.T) {
	const slow = 400 * time.Millisecond
	for name, c := range map[string]struct {
		n    int
		bad  row
		want string
	}{
		"one slow call": {1, row{Operation: "GET", Route: "/a/{id}", Latency: slow}, ""},
		"slow route":    {60, row{Operation: "GET", Route: "/a/{id}", Latency: slow}, "trivet catch api --slower-than 200ms --route 'GET /a/{id}'"},
		"slow database": {60, row{Protocol: "postgres", Statement: "SELECT ?", Latency: slow}, ""},
		"no path":       {60, row{Operation: "GET", Outcome: "error", Status: "500"}, "trivet catch api --status 5xx"},
		"not HTTP":      {60, row{Protocol: "redis", Operation: "GET", Outcome: "error", Status: "ERR"}, ""},
		"FastCGI":       {60, row{Protocol: "fastcgi", Route: "/a", Outcome: "error", Status: "500"}, ""},
		"only a client": {60, row{Client: true, Route: "/a", Outcome: "error", Status: "500"}, ""},
		"inside TLS":    {60, row{TLS: true, Route: "/a", Outcome: "error", Status: "500"}, ""},
	} {
		t.Run(name, func(t *testing.T) {
			fx, n := newFixture(t)
			c.bad.Workload = "shop/api"
			addEach(n.StartRequests(), time.Now(), 120, c.bad, func(age int, r *row) {
				if age > c.n {
					r.Latency, r.Outcome, r.Status = 0, "", ""
				}
			})
			out := wantMatches(t, fx, "top api")
			if got := regexp.MustCompile(`trivet catch .*`).FindString(out); got != c.want || strings.Contains(out, "No problems") != (c.n == 1) {
				t.Errorf("want the catch %q, and a cause unless only one call was bad", c.want)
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
			r := row{
				Workload: workload, Pod: evil, Command: evil, Protocol: "grpc", Route: evil, Status: evil,
				Outcome: outcome, PeerService: evil + "/" + evil,
			}
			m.AddRequests(5, r)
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
		commands := regexp.MustCompile(`(?m)^  (Next:)? +trivet .*`).FindAllString(out, -1)
		next := strings.Join(commands, "\n")
		if strings.Count(next, "$(id)") != strings.Count(next, `'\''$(id)'`) || (args == "-A" && !strings.Contains(next, "$(id)")) {
			t.Errorf("top %s suggests %s", args, next)
		}
	}
}

// A small screen shows the first cause and the warnings, even beside 200 failing workloads.
func TestFitsSmallScreen(t *testing.T) {
	fx, n := newFixture(t)
	m := n.StartRequests()
	addShop(m)
	for i := range 200 {
		m.AddRequests(1, row{Workload: fmt.Sprint("shop/w", i), Route: "/", Outcome: "error", Status: "503"})
	}
	out, _, _ := fx.Run("top", "-o", "json")
	p := &page{query: requeststats.Query{Namespace: "shop"}, format: func(c diagnosis.Command) string { return strings.Join(c.Args, " ") }}
	if err := json.Unmarshal([]byte(out), &p.Report); err != nil {
		t.Fatal(err)
	}
	p.waiting = "Waiting for node-2"
	for _, c := range []struct {
		width, height int
		want          []string
	}{
		{99, 29, []string{"Requests in", "WORKLOAD", "in web, ", "trivet catch checkout", "search", "more;"}},
		{79, 23, []string{"Requests in", "WORKLOAD", "trivet catch checkout", "more;"}},
		{49, 9, []string{"  Evidence: INSERT", "\n            "}},
	} {
		lines := p.fit(render.Table, c.width, c.height)
		screen := strings.Join(lines, "\n")
		t.Logf("%d by %d:\n%s", c.width, c.height, screen)
		for _, want := range append(c.want, ", postgres ", p.waiting) {
			if len(lines) > c.height || !strings.Contains(screen, want) {
				t.Errorf("the screen of %d by %d is too long or lacks %q", c.width, c.height, want)
			}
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
