package client

import (
	"context"
	"errors"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/proto/trivet/session/v1/sessionsvc"
	"trivet/test/kit/errtest"
	"trivet/test/kit/fakemanager"
)

// respondingServer returns the name of the server that handles an RPC.
func respondingServer(t *testing.T, p *Pool) string {
	t.Helper()
	r, err := operatorsvc.NewOperatorClient(p).Status(t.Context(), &operatorv1.StatusRequest{})
	if err != nil {
		t.Fatal(err)
	}
	return r.GetServer()
}

func TestPreferredServer(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 3)
	p := dialFake(t, f, Options{})
	if got := respondingServer(t, p); got != "s1" {
		t.Errorf("server = %s, want s1", got)
	}
	link, err := p.servers.Current(t.Context())
	if err != nil || link.Server != "s1" || link.Address != f.Servers[0].Address {
		t.Errorf("Current() = %v, %v; want s1", link, err)
	}
}

func TestRetriedWriteKeepsRequestID(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 3)
	p := dialFake(t, f, fastOptions())
	noQuorum := errs.New(codes.Unavailable, "NO_QUORUM", "no leader")
	f.InjectErrors("PutConfig", noQuorum, noQuorum)
	api := operatorsvc.NewOperatorClient(p)
	_, err := api.PutConfig(t.Context(), &operatorv1.PutConfigRequest{Key: "a"})
	if errs.Code(err) != codes.Unimplemented { // the fake does not implement PutConfig
		t.Fatalf("PutConfig() = %v, want Unimplemented from the third server", err)
	}
	calls := f.Calls("PutConfig")
	var servers, numbers []string
	for _, c := range calls {
		servers = append(servers, c.Server)
		numbers = append(numbers, strings.Join(c.MD.Get(RequestKey), " "))
	}
	if want := []string{"s1", "s2", "s3"}; !slices.Equal(servers, want) {
		t.Errorf("attempts went to %v, want %v", servers, want)
	}
	if len(slices.Compact(numbers)) != 1 || !strings.HasSuffix(numbers[0], "/1/1") {
		t.Errorf("request IDs = %q, want a single ID ending in /1/1", numbers)
	}
	// Only the RPC moved, not the pool.
	if got := respondingServer(t, p); got != "s1" {
		t.Errorf("current server = %s, want s1", got)
	}
}

func TestPermanentErrorIsNotRetried(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 2)
	p := dialFake(t, f, fastOptions())
	conflict := errs.New(codes.FailedPrecondition, "INTERCEPT_CONFLICT", "taken").WithHint("use --force")
	f.InjectErrors("Status", conflict)
	_, err := operatorsvc.NewOperatorClient(p).Status(t.Context(), &operatorv1.StatusRequest{})
	e := errs.From(err)
	if e.Reason != "INTERCEPT_CONFLICT" || e.Hint != "use --force" || strings.Contains(err.Error(), "rpc error") {
		t.Errorf("Status() = %v (reason %s, hint %q), want the injected error", err, e.Reason, e.Hint)
	}
	if n := len(f.Calls("Status")); n != 1 {
		t.Errorf("called %d times, want once", n)
	}
}

func TestServerErrorIsPreferredToCancellation(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 1)
	p := dialFake(t, f, fastOptions())
	for range 100 {
		f.InjectErrors("Status", errs.New(codes.Unavailable, "NO_QUORUM", "no leader"))
	}
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var calls atomic.Int64
	f.Change(func() {
		f.OnCall = func(method string) {
			if method == "Status" && calls.Add(1) == 3 {
				cancel()
			}
		}
	})
	_, err := operatorsvc.NewOperatorClient(p).Status(ctx, &operatorv1.StatusRequest{})
	if errs.Reason(err) != "NO_QUORUM" {
		t.Errorf("Status() = %v, want NO_QUORUM", err)
	}
}

func TestMonotonicReads(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 1)
	p := dialFake(t, f, Options{Consistency: Stale})
	for _, r := range []string{"41", "7", "not a number", "42"} {
		f.Change(func() { f.Revision = r })
		respondingServer(t, p)
	}
	if _, err := operatorsvc.NewOperatorClient(p).Status(t.Context(), &operatorv1.StatusRequest{}); err != nil {
		t.Fatal(err)
	}
	var sent, consistency []string
	for _, c := range f.Calls("Status") {
		sent = append(sent, strings.Join(c.MD.Get(RevisionKey), " "))
		consistency = append(consistency, strings.Join(c.MD.Get(ConsistencyKey), " "))
	}
	if want := []string{"", "41", "41", "41", "42"}; !slices.Equal(sent, want) {
		t.Errorf("revisions sent = %q, want %q", sent, want)
	}
	if want := []string{"stale", "stale", "stale", "stale", "stale"}; !slices.Equal(consistency, want) {
		t.Errorf("consistency sent = %q, want %q", consistency, want)
	}
}

func TestDialErrorListsEveryServer(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 2)
	for _, s := range f.Servers {
		s.Kill()
	}
	_, err := Dial(t.Context(), testContext(f), Options{OutageTimeout: -1})
	e := errs.From(err)
	if e.Code != codes.Unavailable || e.Reason != ReasonNoServer || e.Hint == "" {
		t.Fatalf("error = %v (%s, %s), want Unavailable %s with a hint", err, e.Code, e.Reason, ReasonNoServer)
	}
	for _, s := range f.Servers {
		if !strings.Contains(e.Message, s.Address+": ") || !strings.Contains(e.Message, "refused") {
			t.Errorf("message %q does not give the cause for %s", e.Message, s.Address)
		}
	}
}

func TestDialHungServer(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 1)
	f.Servers[0].Hang()
	opts := fastOptions()
	opts.DialTimeout, opts.OutageTimeout = 100*time.Millisecond, -1
	_, err := Dial(t.Context(), testContext(f), opts)
	if err == nil || !strings.Contains(err.Error(), "no response within 100ms") {
		t.Errorf("Dial() = %v, want a dial timeout", err)
	}
}

func TestDialWaitsOutShortOutage(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 1)
	f.Servers[0].Kill()
	opts := fastOptions()
	opts.OutageTimeout = 30 * time.Second
	tried := make(chan struct{})
	opts.Dialer = DialerFunc(func(ctx context.Context, addr string) (net.Conn, error) {
		conn, err := (&net.Dialer{}).DialContext(ctx, "tcp", addr)
		if err != nil {
			select {
			case tried <- struct{}{}:
			default:
			}
		}
		return conn, err
	})
	go func() {
		<-tried
		<-tried
		f.Servers[0].Start()
	}()
	if got := respondingServer(t, dialFake(t, f, opts)); got != "s1" {
		t.Errorf("server = %q, want s1", got)
	}
}

func TestDialCertificateErrors(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 2)
	other := fakemanager.New(t, 0)
	ctx := testContext(f)
	ctx.Credentials = other.ClientDir
	_, err := Dial(t.Context(), ctx, Options{OutageTimeout: time.Hour})
	if e := errs.From(err); e.Reason != pki.ReasonForeignCA || e.Hint == "" || e.Code != codes.Unauthenticated {
		t.Errorf("foreign CA: %v (%s %s, hint %q)", err, e.Code, e.Reason, e.Hint)
	}

	ctx.Credentials = t.TempDir() + "/b"
	f.Issue(pki.RoleViewer, "v", ctx.Credentials)
	_, err = Dial(t.Context(), ctx, Options{OutageTimeout: time.Hour})
	if e := errs.From(err); e.Reason != pki.ReasonRefused || e.Code != codes.PermissionDenied {
		t.Errorf("wrong role: %v (%s %s)", err, e.Code, e.Reason)
	}

	ctx.Credentials = t.TempDir() + "/b"
	b, err := f.CA.Issue(pki.Template{ID: pki.ID{Cluster: "test", Role: pki.RoleClient, Name: "old"}, TTL: time.Minute}, time.Now().Add(-time.Hour))
	if err == nil {
		err = b.Write(ctx.Credentials)
	}
	if err != nil {
		t.Fatal(err)
	}
	_, err = Dial(t.Context(), ctx, Options{})
	if e := errs.From(err); e.Reason != pki.ReasonExpired {
		t.Errorf("expired: %v (%s)", err, e.Reason)
	}
}

func TestClosedPoolFailsCalls(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 1)
	p := dialFake(t, f, Options{})
	p.Close()
	_, err := operatorsvc.NewOperatorClient(p).Status(t.Context(), &operatorv1.StatusRequest{})
	if !errtest.Is(err, "CANCELED: closed") {
		t.Errorf("error = %v, want reason %s", err, "CANCELED: closed")
	}
}

func TestEveryUnaryRPCIsClassified(t *testing.T) {
	t.Parallel()
	// Every new RPC must be classified: a write that is retried without a request ID
	// may be applied twice.
	reads := map[string]bool{}
	for _, m := range []string{
		"Status", "ListSessions", "ListIntercepts", "GetIntercept", "ListNodes", "ListWorkloads", "GetConfig", "ListConfig", "Digest",
		"TransferLeadership", "GetActors", "Diagnose", "ListTokens", "ListIdentities", "GetAuthority", "GetRevocations", "GetLimits", "ListPolicies",
		"ProfileProcess",
		// These writes are safe to repeat. A duplicate token is harmless because its
		// secret is never delivered.
		"AddPeer", "RemovePeer", "CreateToken", "RotateAuthority",
	} {
		reads[operatorService+m] = true
	}
	seen := 0
	for service, methods := range map[string][]string{
		sessionService: methodNames(sessionsvc.Sessions_ServiceDesc), operatorService: methodNames(operatorsvc.Operator_ServiceDesc),
	} {
		for _, m := range methods {
			seen++
			if full := service + m; reads[full] == writes[full] {
				t.Errorf("%s: read %v, write %v; want exactly one", full, reads[full], writes[full])
			}
		}
	}
	if want := len(reads) + len(writes); seen != want {
		t.Errorf("the services have %d unary RPCs, but %d are classified", seen, want)
	}
}

func methodNames(desc grpc.ServiceDesc) []string {
	var out []string
	for _, m := range desc.Methods {
		out = append(out, m.MethodName)
	}
	return out
}

func TestRunStreamOutlastsWrongClockOfServers(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 1)
	restart := func(skew time.Duration) {
		f.Servers[0].Kill()
		f.Servers[0].Skew = skew
		f.Servers[0].Start()
	}
	corrected := false
	err := dialFake(t, f, fastOptions()).RunStream(t.Context(), func(ctx context.Context, _ grpc.ClientConnInterface) error {
		if !corrected {
			restart(24 * time.Hour)
			<-ctx.Done()
		}
		return ctx.Err()
	}, func(err error) {
		if errs.Reason(err) == pki.ReasonNotYetValid && !corrected {
			corrected = true
			restart(0)
		}
	})
	if err != nil || !corrected {
		t.Errorf("RunStream() = %v, and the clock was corrected: %t", err, corrected)
	}
}

func TestRunStreamResumesUntilFinished(t *testing.T) {
	t.Parallel()
	denied := errs.New(codes.PermissionDenied, "DENIED", "denied")
	for _, want := range []error{nil, denied} {
		f := fakemanager.New(t, 2)
		attempts, retries := 0, 0
		got := dialFake(t, f, fastOptions()).RunStream(t.Context(), func(ctx context.Context, _ grpc.ClientConnInterface) error {
			attempts++
			switch attempts {
			case 1:
				f.Servers[0].Kill()
				<-ctx.Done()
				return ctx.Err()
			case 2:
				return errs.New(codes.OutOfRange, "COMPACTED", "revision compacted")
			}
			return want
		}, func(error) { retries++ })
		if !errors.Is(got, want) || attempts != 3 || retries != 2 {
			t.Errorf("RunStream() = %v after %d attempts and %d retries, want %v, 3 and 2", got, attempts, retries, want)
		}
	}
}
