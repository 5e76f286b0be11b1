//go:build linux

package grants

import (
	"cmp"
	"context"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	authenticationv1 "k8s.io/api/authentication/v1"

	"trivet/cluster/auth/roles"
	"trivet/cluster/consensus/engine"
	"trivet/fsm"
	"trivet/internal/errs"
	"trivet/internal/kube"
	"trivet/internal/kube/kubeapi"
	commandv1 "trivet/proto/trivet/command/v1"
	"trivet/test/kit/errtest"
)

// world is a state machine, and an API server on which each group names the rule that it
// grants, as "NAMESPACE/NAME/VERB".
type world struct {
	*fsm.Machine
	*Authorizer
	t    *testing.T
	mu   sync.Mutex
	down atomic.Bool

	staleness atomic.Int64 // a time.Duration
}

type fakeRBAC struct{ down *atomic.Bool }

func (f fakeRBAC) Candidates(_ context.Context, user kubeapi.User, _ []string) (rules []kube.Rule, _ error) {
	info, err := user.Info()
	for _, g := range info.Groups {
		if p := strings.Split(g, "/"); p[2] != "use" {
			rules = append(rules, kube.WorkloadRule(p[2], p[0], p[1]))
		}
	}
	return rules, err
}

func (f fakeRBAC) Rules(ctx context.Context, user kubeapi.User, verb string) ([]kube.Rule, error) {
	rules, err := f.Candidates(ctx, user, nil)
	return slices.DeleteFunc(rules, func(r kube.Rule) bool { return r.Verb != verb }), err
}

func (f fakeRBAC) Check(_ context.Context, user kubeapi.User, r kube.Rule) (bool, error) {
	if f.down.Load() {
		return false, errs.New(codes.FailedPrecondition, kube.ReasonUnavailable, "down")
	}
	info, err := user.Info()
	return slices.ContainsFunc(info.Groups, func(g string) bool {
		p := strings.Split(g, "/")
		return cmp.Or(p[0], r.Namespace) == r.Namespace && cmp.Or(p[1], r.Name) == r.Name && p[2] == r.Verb
	}), err
}

// Recheck hangs while the API server is down.
func (f fakeRBAC) Recheck(ctx context.Context, _ string, user kubeapi.User, r kube.Rule) (bool, error) {
	if f.down.Load() {
		<-ctx.Done()
	}
	return f.Check(ctx, user, r)
}

// countingRBAC counts the reviews.
type countingRBAC struct {
	RBAC
	reviews int
}

func (c *countingRBAC) Check(ctx context.Context, user kubeapi.User, r kube.Rule) (bool, error) {
	c.reviews++
	return c.RBAC.Check(ctx, user, r)
}

func TestAllowsAnyMakesOneReview(t *testing.T) {
	var reqs []Request
	for i := range 300 {
		reqs = append(reqs, Request{"a", "web" + strings.Repeat("x", i), Connect})
	}
	for group, want := range map[string]bool{"a/webxx/connect": true, "b/web/connect": false} {
		w := newWorld(t)
		rbac := &countingRBAC{RBAC: w.cfg.RBAC}
		w.cfg.RBAC = rbac
		sub := Subject{Identity: "spiffe://c/client/k8s:u", User: kubeapi.NewUser(authenticationv1.UserInfo{Username: "u", Groups: []string{group}})}
		if got, err := w.AllowsAny(t.Context(), sub, reqs); got != want || err != nil || rbac.reviews > 1 {
			t.Errorf("with %s: AllowsAny() = %t, %v after %d reviews; want %t", group, got, err, rbac.reviews, want)
		}
	}
}

func TestUpstreamPortCanGrantReplace(t *testing.T) {
	w := newWorld(t)
	upstream := Subject{Identity: "spiffe://c/client/upstream:x", Upstream: true}
	w.cfg.Upstream.AllowReplace = true
	if err := w.Check(t.Context(), upstream, Request{"a", "web", Replace}); err != nil {
		t.Errorf("Check() = %v, want nil", err)
	}
	if err := w.Check(t.Context(), upstream, Request{"p", "web", Replace}); !IsDenied(err) {
		t.Errorf("Check() outside the port's namespaces = %v, want a denial", err)
	}
}

func newWorld(t *testing.T) *world {
	w := &world{Machine: fsm.New(fsm.Options{}), t: t}
	w.Authorizer = New(Config{
		Core: w, RBAC: fakeRBAC{&w.down}, OwnNamespace: "trivet", IsLeader: func() bool { return true }, Logger: slog.New(slog.DiscardHandler),
		Upstream: &roles.Confinement{Clients: true, Namespaces: []string{"a", "trivet"}},
	})
	return w
}

func (w *world) Staleness() time.Duration { return time.Duration(w.staleness.Load()) }

func (w *world) Read(context.Context, engine.Level, uint64) (*fsm.Root, error) { return w.Root(), nil }

func (w *world) Propose(_ context.Context, identity string, _ *engine.Request, cmd *commandv1.Command) (*commandv1.Result, error) {
	return w.apply(identity, cmd), nil
}

func (w *world) apply(identity string, cmd *commandv1.Command) *commandv1.Result {
	w.mu.Lock()
	defer w.mu.Unlock()
	cmd.Version, cmd.Identity, cmd.Time = fsm.CommandVersion, identity, time.Now().UnixNano()
	res, err := w.Apply(fsm.Position{Term: 1}, &commandv1.Entry{Commands: []*commandv1.Command{cmd}})
	if err != nil || res[0].GetCode() != commandv1.Code_CODE_OK {
		w.t.Errorf("apply %v: %v, %v", cmd, res, err)
	}
	return res[0]
}

func (w *world) putPolicy(p *commandv1.PolicyRow) {
	w.apply("", &commandv1.Command{Op: &commandv1.Command_PutPolicy{PutPolicy: &commandv1.PutPolicy{Policy: p}}})
}

// intercept creates the session "s" and returns a function that reads its intercept of a/web.
func (w *world) intercept(sub Subject) func() *commandv1.InterceptRow {
	for _, cmd := range []*commandv1.Command{
		{Op: &commandv1.Command_ReportWorkloads{ReportWorkloads: &commandv1.ReportWorkloads{Node: "n", Workloads: []*commandv1.WorkloadReport{
			{Namespace: "a", Name: "web", Pods: []*commandv1.Pod{{Name: "web-0"}}},
		}}}},
		{StampedId: "s", Op: &commandv1.Command_ArriveClient{ArriveClient: &commandv1.ArriveClient{
			Info: &commandv1.ClientInfo{Name: "n", InstallId: "i", Product: "p", Version: "2.30.0"},
		}}},
		{Op: &commandv1.Command_CreateIntercept{CreateIntercept: &commandv1.CreateIntercept{
			SessionId: "s", User: string(sub.User),
			Spec: &commandv1.InterceptSpec{
				Name: "i", Client: "c", Namespace: "a", Workload: "web", Mechanism: "tcp", PortIdentifier: "80",
			},
		}}},
	} {
		w.apply(sub.Identity, cmd)
	}
	return func() *commandv1.InterceptRow {
		row, _ := w.Root().Intercept("s:i")
		return row
	}
}

func login(role string, grants ...string) Subject {
	const name = "https://idp/alice"
	return Subject{Identity: "spiffe://c/" + role + "/k8s:" + name, User: kubeapi.NewUser(authenticationv1.UserInfo{Username: name, Groups: grants})}
}

func TestRequireAny(t *testing.T) {
	w := newWorld(t)
	client := func(name string) Subject { return Subject{Identity: "spiffe://c/client/" + name} }
	w.putPolicy(&commandv1.PolicyRow{Name: "banned", Order: 1, Identities: []string{"spiffe://c/client/b-banned"}})
	w.putPolicy(&commandv1.PolicyRow{Name: "vault", Order: 2, Namespaces: []string{"vault"}})
	w.putPolicy(&commandv1.PolicyRow{Name: "team", Order: 3, Identities: []string{"spiffe://c/client/b*"}, Namespaces: []string{"p"}, AllowCopy: true})
	w.putPolicy(&commandv1.PolicyRow{Name: "logins", Order: 4, Identities: []string{"spiffe://c/client/k8s:*"}, AllowCopy: true})
	for _, tc := range []struct {
		sub     Subject
		granted bool
	}{
		{client("bob"), true},
		{client("b-banned"), false},
		{client("eve"), false},
		{login("client"), false},
		{login("client", "other/web/copy"), true},
		{login("viewer", "/viewer/use"), true},
		{Subject{Identity: "spiffe://c/client/upstream:x", Upstream: true}, true},
	} {
		if err := w.RequireAny(t.Context(), tc.sub, "a"); (err == nil) != tc.granted || IsDenied(err) == tc.granted {
			t.Errorf("RequireAny(%v) = %v, want a grant: %t", tc.sub, err, tc.granted)
		}
	}
	w.down.Store(true)
	if err := w.RequireAny(t.Context(), login("client", "other/web/copy"), "a"); err != nil {
		t.Errorf("RequireAny() without the API server = %v, want the known binding to count", err)
	}
}

func TestCheck(t *testing.T) {
	w := newWorld(t)
	w.putPolicy(&commandv1.PolicyRow{Name: "1", Identities: []string{"spiffe://c/client/*"}, Namespaces: []string{"vault"}})
	w.putPolicy(&commandv1.PolicyRow{Name: "2", Namespaces: []string{"p", "trivet"}, Workloads: []string{"web"}, AllowCopy: true})
	bob, upstream := Subject{Identity: "spiffe://c/client/bob"}, Subject{Identity: "spiffe://c/client/upstream:x", Upstream: true}
	reviewed := login("client", "//copy")
	reviewed.Upstream = true
	const allowed, rbac = "", kube.ReasonForbidden
	for _, c := range []struct {
		sub  Subject
		req  Request
		want string
	}{
		{bob, Request{"a", "", List}, ReasonNoPolicy},
		{bob, Request{"p", "", List}, allowed},
		{bob, Request{"p", "web:job", Copy}, allowed},
		{bob, Request{"p", "web", Env}, fsm.ReasonPolicyDenied},
		{bob, Request{"p", "", Use}, ReasonNoPolicy},
		{bob, Request{"trivet", "web", Copy}, "PERMISSION_DENIED: contains trivet itself"},
		{login("client", "a/web/files"), Request{"a", "", List}, allowed},
		{login("client", "a/web/files"), Request{"b", "", List}, rbac},
		{login("client", "a/web/files"), Request{"a", "web:job", Use}, allowed},
		{login("client", "a/web/files"), Request{"a", "db", Use}, rbac},
		{login("client", "a//connect"), Request{"", "", Connect}, rbac},
		{login("client", "//env"), Request{"b", "", List}, allowed},
		{login("client", "//env"), Request{"trivet", "", List}, "PERMISSION_DENIED: contains trivet itself"},
		{login("client", "//env"), Request{"vault", "", List}, fsm.ReasonPolicyDenied},
		{login("client"), Request{"p", "web", Copy}, rbac},
		{login("client"), Request{"p", "", List}, rbac},
		{login("client", "p//copy"), Request{"p", "web", Copy}, allowed},
		{login("client", "p//env"), Request{"p", "web", Env}, fsm.ReasonPolicyDenied},
		{login("viewer", "/viewer/use"), Request{"trivet", "", List}, allowed},
		{login("operator", "/operator/use"), Request{"a", "web", Steal}, rbac},
		{login("operator", "a/operator/use"), Request{"a", "", List}, rbac},
		{upstream, Request{"a", "web", Env}, allowed},
		{upstream, Request{"a", "web", Replace}, fsm.ReasonUpstreamNotAllowed},
		{upstream, Request{"p", "", List}, ReasonNotManaged},
		{upstream, Request{"trivet", "", List}, "PERMISSION_DENIED: contains trivet itself"},
		{reviewed, Request{"a", "web", Copy}, allowed},
		{reviewed, Request{"a", "web", Steal}, rbac},
		{reviewed, Request{"b", "web", Copy}, ReasonNotManaged},
	} {
		if err := w.Check(t.Context(), c.sub, c.req); !errtest.Is(err, c.want) || IsDenied(err) == (c.want == allowed) {
			t.Errorf("Check(%v, %v) = %v, want %q", c.sub, c.req, err, c.want)
		}
		if visible, err := w.Visible(t.Context(), c.sub); err != nil || (c.req.Verb == List && visible(c.req.Namespace) != (c.want == allowed)) {
			t.Errorf("Visible(%v) disagrees with Check(%v); error %v", c.sub, c.req, err)
		}
	}
}

func TestRevocationWhileAPIServerHangs(t *testing.T) {
	for name, change := range map[string]func(*world){
		"verb":     func(w *world) { w.putPolicy(&commandv1.PolicyRow{Name: "p", AllowCopy: true}) },
		"filter":   func(w *world) { w.putPolicy(&commandv1.PolicyRow{Name: "p", AllowSteal: true, RequireFilter: true}) },
		"duration": func(w *world) { w.putPolicy(&commandv1.PolicyRow{Name: "p", AllowSteal: true, MaxDuration: 1}) },
		"denial in another role": func(w *world) {
			w.apply("", &commandv1.Command{Op: &commandv1.Command_PutIdentity{
				PutIdentity: &commandv1.PutIdentity{Uri: login("viewer").Identity, Denied: true},
			}})
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			w, sub := newWorld(t), login("client", "a//steal")
			row := w.intercept(sub)
			w.down.Store(true)
			go w.Run(t.Context())
			time.Sleep(time.Hour)
			if err := w.Check(t.Context(), sub, Request{"a", "web", Steal}); err == nil || IsDenied(err) || row().GetRevoked() {
				t.Errorf("during the outage: Check() = %v, revoked = %v; want an unknown result, false", err, row().GetRevoked())
			}
			change(w)
			synctest.Wait()
			if !row().GetRevoked() {
				t.Errorf("%s: the intercept was not revoked at once", name)
			}
		})
	}
}

func TestAdopt(t *testing.T) {
	w := newWorld(t)
	row := w.intercept(login("client", "a//steal"))
	next := login("client", "a/web/steal")
	if err := w.Adopt(t.Context(), next, "s"); err != nil || row().GetRevoked() || Owner(row()).User != next.User {
		t.Errorf("Adopt() with other groups = %v, leaving %v", err, row())
	}
	w.down.Store(true)
	if w.Adopt(t.Context(), next, "s") != nil || w.Adopt(t.Context(), login("client"), "s") == nil {
		t.Error("without the API server, only the current login may use the session")
	}
	w.down.Store(false)
	if err := w.Adopt(t.Context(), login("client"), "s"); err != nil || !row().GetRevoked() {
		t.Errorf("Adopt() without the grant = %v, leaving %v", err, row())
	}
}

func TestReconnectNeedsSteal(t *testing.T) {
	got := InterceptRequests(&commandv1.InterceptSpec{Namespace: "a", Workload: "web", Wiretap: true, Reconnect: true})
	if want := []Request{{"a", "web", Copy}, {"a", "web", Steal}}; !slices.Equal(got, want) {
		t.Errorf("InterceptRequests() = %v, want %v", got, want)
	}
}
