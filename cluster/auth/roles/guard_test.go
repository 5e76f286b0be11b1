package roles

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"maps"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"

	"trivet/cluster/audit"
	"trivet/internal/auth/pki"
	"trivet/internal/auth/rpcroles"
	"trivet/internal/errs"
	"trivet/test/kit/errtest"
)

// callerContext returns the context of an RPC whose client certificate has the
// given URIs.
func callerContext(t *testing.T, uris ...string) context.Context {
	t.Helper()
	cert := &x509.Certificate{NotAfter: time.Now().Add(time.Hour)}
	for _, s := range uris {
		u, err := url.Parse(s)
		if err != nil {
			t.Fatal(err)
		}
		cert.URIs = append(cert.URIs, u)
	}
	state := tls.ConnectionState{HandshakeComplete: true, PeerCertificates: []*x509.Certificate{cert}, VerifiedChains: [][]*x509.Certificate{{cert}}}
	return peer.NewContext(context.Background(), &peer.Peer{AuthInfo: credentials.TLSInfo{State: state}})
}

func call(g *Guard, ctx context.Context, method string) (pki.ID, error) {
	var caller pki.ID
	_, err := g.Unary(ctx, nil, &grpc.UnaryServerInfo{FullMethod: method}, func(ctx context.Context, _ any) (any, error) {
		caller = Caller(ctx)
		return nil, nil
	})
	return caller, err
}

type fakeStream struct {
	grpc.ServerStream
	ctx context.Context
}

func (s fakeStream) Context() context.Context { return s.ctx }

const (
	alice  = "spiffe://test/client/alice"
	oscar  = "spiffe://test/operator/oscar"
	putKey = opSvc + "PutConfig"
	remain = mgrSvc + "Remain"
)

func TestGuard(t *testing.T) {
	g := &Guard{Denied: func(uri string) (string, bool) { return "left", uri == "spiffe://test/operator/gone" }}
	for name, c := range map[string]struct {
		ctx    context.Context
		method string
		code   codes.Code
		reason string
	}{
		"client RPC":      {callerContext(t, alice), remain, codes.OK, ""},
		"operator RPC":    {callerContext(t, oscar), putKey, codes.OK, ""},
		"wrong role":      {callerContext(t, alice), putKey, codes.PermissionDenied, "ROLE_NOT_ALLOWED"},
		"no rule":         {callerContext(t, oscar), "/some.Service/Rpc", codes.PermissionDenied, "ROLE_NOT_ALLOWED: no role may call"},
		"denied identity": {callerContext(t, "spiffe://test/operator/gone"), putKey, codes.PermissionDenied, "IDENTITY_DENIED"},
		"no peer":         {context.Background(), remain, codes.Unauthenticated, "CERT_NO_IDENTITY"},
		"no TLS":          {peer.NewContext(context.Background(), new(peer.Peer)), remain, codes.Unauthenticated, "CERT_NO_IDENTITY"},
		"no certificate": {
			peer.NewContext(context.Background(), &peer.Peer{AuthInfo: credentials.TLSInfo{}}), remain, codes.Unauthenticated, "CERT_NO_IDENTITY",
		},
		"no URI":       {callerContext(t), remain, codes.Unauthenticated, "CERT_NO_IDENTITY"},
		"unknown role": {callerContext(t, "spiffe://test/king/alice"), remain, codes.Unauthenticated, "CERT_NO_IDENTITY"},
	} {
		t.Run(name, func(t *testing.T) {
			before := totalDenials(g)
			_, err := call(g, c.ctx, c.method)
			serr := g.Stream(nil, fakeStream{ctx: c.ctx}, &grpc.StreamServerInfo{FullMethod: c.method}, func(any, grpc.ServerStream) error { return nil })
			for kind, err := range map[string]error{"unary": err, "stream": serr} {
				if errs.Code(err) != c.code || !errtest.Is(err, c.reason) {
					t.Errorf("%s: got %v (%s %s), want %s %s", kind, err, errs.Code(err), errs.Reason(err), c.code, c.reason)
				}
			}
			want := before
			if c.code != codes.OK {
				want += 2
			}
			if totalDenials(g) != want {
				t.Errorf("denial count = %d, want %d", totalDenials(g), want)
			}
		})
	}
}

func TestCaller(t *testing.T) {
	g := new(Guard)
	want := pki.ID{Cluster: "test", Role: pki.RoleClient, Name: "alice"}
	if got, err := call(g, callerContext(t, alice), remain); err != nil || got != want {
		t.Errorf("unary: %v, %v; want %v", got, err, want)
	}
	err := g.Stream(nil, fakeStream{ctx: callerContext(t, alice)}, &grpc.StreamServerInfo{FullMethod: remain}, func(_ any, s grpc.ServerStream) error {
		if got := Caller(s.Context()); got != want {
			t.Errorf("stream: %v, want %v", got, want)
		}
		return nil
	})
	if err != nil {
		t.Error(err)
	}
	if got := Caller(context.Background()); got != (pki.ID{}) {
		t.Errorf("Caller() outside an RPC = %v, want zero", got)
	}
	if got := Caller(WithCaller(context.Background(), want)); got != want {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestHandlerErrorsKeepCodeAndReason(t *testing.T) {
	g := new(Guard)
	handlerErr := errs.New(codes.NotFound, "SESSION_NOT_FOUND", "session %q not found", "x")
	_, err := g.Unary(callerContext(t, alice), nil, &grpc.UnaryServerInfo{FullMethod: remain},
		func(context.Context, any) (any, error) { return nil, handlerErr })
	serr := g.Stream(nil, fakeStream{ctx: callerContext(t, alice)}, &grpc.StreamServerInfo{FullMethod: remain},
		func(any, grpc.ServerStream) error { return handlerErr })
	for _, err := range []error{err, serr} {
		if errs.Code(err) != codes.NotFound || errs.Reason(err) != "SESSION_NOT_FOUND" {
			t.Errorf("unexpected result: %v", err)
		}
	}
}

func TestTable(t *testing.T) {
	known := make(map[pki.Role]bool)
	for _, r := range pki.Roles() {
		known[r] = true
	}
	for _, m := range slices.Sorted(maps.Keys(rpcroles.Server)) {
		rule, ok := rpcroles.Server[m]
		roles := rule.Roles
		if !ok || len(roles) == 0 {
			t.Errorf("%s has no roles", m)
		}
		seen := make(map[pki.Role]bool)
		for _, r := range roles {
			if !known[r] || seen[r] {
				t.Errorf("%s: role %q is unknown or duplicated", m, r)
			}
			seen[r] = true
		}
		// Peer RPCs write to the log directly, so only servers may call them.
		if strings.HasPrefix(m, "/trivet.peer.v1.Peer/") && (len(roles) != 1 || roles[0] != pki.RoleServer) {
			t.Errorf("roles of %s = %v, want only server", m, roles)
		}
	}
}

// enrollContext is like callerContext for an enrollment connection. With no URIs,
// the caller has no certificate.
func enrollContext(t *testing.T, uris ...string) context.Context {
	t.Helper()
	p, _ := peer.FromContext(callerContext(t, uris...))
	state := p.AuthInfo.(credentials.TLSInfo).State
	state.NegotiatedProtocol = pki.ALPNEnroll
	if len(uris) == 0 {
		state.PeerCertificates = nil
	}
	return peer.NewContext(context.Background(), &peer.Peer{AuthInfo: credentials.TLSInfo{State: state}})
}

func TestEnrollmentConnectionIsRestricted(t *testing.T) {
	g := &Guard{Denied: func(uri string) (string, bool) { return "left", uri == oscar }}
	for _, m := range append(slices.Sorted(maps.Keys(rpcroles.Server)), "/x.Y/Z") {
		enroll, renew := m == enrollSvc+"Enroll", m == enrollSvc+"Renew"
		if caller, err := call(g, enrollContext(t), m); (err == nil) != enroll || caller != (pki.ID{}) {
			t.Errorf("no certificate, %s: %v, %v", m, caller, err)
		} else if err != nil && errs.Code(err) != codes.Unauthenticated {
			t.Errorf("no certificate, %s: %v, want Unauthenticated", m, err)
		}
		if _, err := call(g, enrollContext(t, alice), m); (err == nil) != (enroll || renew) {
			t.Errorf("valid certificate, %s: %v", m, err)
		}
		if _, err := call(g, enrollContext(t, oscar), m); err == nil {
			t.Errorf("%s allowed a denied identity", m)
		}
		if _, err := call(g, enrollContext(t, alice, oscar), m); err == nil {
			t.Errorf("%s allowed a certificate with two URIs", m)
		}
		// Other protocols always require a certificate.
		ctx := peer.NewContext(context.Background(), &peer.Peer{AuthInfo: credentials.TLSInfo{}})
		if _, err := call(g, ctx, m); errs.Code(err) != codes.Unauthenticated {
			t.Errorf("h2 without a certificate, %s: %v", m, err)
		}
	}
}

func TestDenialEndsOpenStreams(t *testing.T) {
	g := new(Guard)
	started := make(chan struct{})
	result := make(chan error, 2)
	open := func(uri string) {
		err := g.Stream(nil, fakeStream{ctx: callerContext(t, uri)}, &grpc.StreamServerInfo{
			FullMethod: mgrSvc + "WatchIntercepts",
		}, func(_ any, s grpc.ServerStream) error {
			started <- struct{}{}
			<-s.Context().Done()
			return s.Context().Err()
		})
		result <- err
	}
	go open(alice)
	go open(alice)
	<-started
	<-started
	if n := g.CloseStreams(oscar, "left"); n != 0 {
		t.Errorf("CloseStreams(other identity) = %d, want 0", n)
	}
	if n := g.CloseStreams(alice, "left"); n != 2 {
		t.Errorf("CloseStreams() = %d, want 2", n)
	}
	for range 2 {
		err := <-result
		if errs.Reason(err) != ReasonDenied || errs.Code(err) != codes.PermissionDenied || !strings.Contains(err.Error(), "left") {
			t.Errorf("stream error = %v, want IDENTITY_DENIED with the operator's reason", err)
		}
	}
	if n := g.CloseStreams(alice, "left"); n != 0 {
		t.Errorf("second CloseStreams() = %d, want 0", n)
	}
}

// An identity denied after authorization but before its stream is registered must
// still be rejected.
func TestDenialBetweenCheckAndStart(t *testing.T) {
	lookups := 0
	g := &Guard{Denied: func(string) (string, bool) { lookups++; return "left", lookups > 1 }}
	err := g.Stream(nil, fakeStream{ctx: callerContext(t, alice)}, &grpc.StreamServerInfo{
		FullMethod: mgrSvc + "WatchIntercepts",
	}, func(any, grpc.ServerStream) error {
		t.Error("handler ran for a denied identity")
		return nil
	})
	if errs.Reason(err) != ReasonDenied {
		t.Errorf("unexpected result: %v", err)
	}
}

func TestRoleDenialIsAudited(t *testing.T) {
	var out strings.Builder
	g := &Guard{Audit: audit.New(&out, "s1")}
	if g.Refuse(callerContext(t, alice), "/trivet.operator.v1.Operator/CreateToken") == nil {
		t.Fatal("a client may create tokens")
	}
	if line := out.String(); !strings.Contains(line, alice) || !strings.Contains(line, `CreateToken","outcome":"denied"`) {
		t.Errorf("audit log = %q, want the denial", line)
	}
}

func totalDenials(g *Guard) (total uint64) {
	for _, n := range g.Denials() {
		total += n
	}
	return total
}

func TestExpiryIsCheckedOnEachCall(t *testing.T) {
	ctx := callerContext(t, alice)
	Chain(ctx)[0].NotAfter = time.Now().Add(-time.Second)
	if _, err := call(new(Guard), ctx, remain); errs.Reason(err) != pki.ReasonExpired {
		t.Errorf("call() = %v, want CERT_EXPIRED", err)
	}
}

func TestExpiryEndsHeartbeats(t *testing.T) {
	ctx := callerContext(t, "spiffe://test/node/node-1")
	err := new(Guard).Stream(nil, fakeStream{ctx: ctx}, &grpc.StreamServerInfo{FullMethod: healthService + "Watch"}, func(_ any, s grpc.ServerStream) error {
		Chain(ctx)[0].NotAfter = time.Now().Add(-time.Second)
		return s.SendMsg(nil)
	})
	if errs.Reason(err) != pki.ReasonExpired {
		t.Errorf("Stream() = %v, want CERT_EXPIRED", err)
	}
}

func TestRevocationDuringCallWithholdsResponse(t *testing.T) {
	var revoked error
	g := &Guard{Revoked: func([]*x509.Certificate) error { return revoked }}
	resp, err := g.Unary(callerContext(t, alice), nil, &grpc.UnaryServerInfo{FullMethod: enrollSvc + "Renew"}, func(context.Context, any) (any, error) {
		revoked = errs.New(codes.PermissionDenied, pki.ReasonRevoked, "revoked")
		return "certificate", nil
	})
	if resp != nil || errs.Reason(err) != pki.ReasonRevoked {
		t.Errorf("Unary() = %v, %v; want CERT_REVOKED", resp, err)
	}
}
