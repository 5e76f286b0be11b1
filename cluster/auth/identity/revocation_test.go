//go:build e2e

package identity_test

import (
	"bytes"
	"crypto/tls"
	"errors"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/google/uuid"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"
	reflectionpb "google.golang.org/grpc/reflection/grpc_reflection_v1"
	"google.golang.org/protobuf/types/known/emptypb"
	authenticationv1 "k8s.io/api/authentication/v1"

	"trivet/cluster"
	"trivet/cluster/auth/identity"
	"trivet/cluster/backup/archive"
	"trivet/cluster/consensus/peers"
	"trivet/fsm"
	"trivet/internal/auth/enroll"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/health"
	"trivet/internal/kube/kubeapi"
	"trivet/internal/rpc/chunks"
	"trivet/internal/rpc/dialer"
	"trivet/internal/rpc/serverpool"
	"trivet/proto/telepresence/managersvc"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/test/kit/clustertest"
	"trivet/test/kit/errtest"
	"trivet/test/kit/wait"
)

func (f *fixture) wantReason(step string, err error, reason string) {
	f.t.Helper()
	if !errtest.Is(err, reason) {
		f.t.Fatalf("%s: %v, want reason %q", step, err, reason)
	}
}

func (f *fixture) enroll(role pki.Role, name string) *pki.Source {
	f.t.Helper()
	got, err := f.join(f.t.TempDir(), f.createToken(&operatorv1.CreateTokenRequest{Role: string(role)}), role, name)
	f.wantReason("enroll", err, "")
	return pki.NewSource(got.Credentials)
}

// awaitCall waits until a call to m with src has the given result.
func (f *fixture) awaitCall(m *clustertest.Member, src *pki.Source, reason string) {
	f.t.Helper()
	api := managersvc.NewManagerClient(f.ConnWith(m, src))
	wait.Until(f.t, "call has reason "+reason, func() bool {
		_, err := api.Version(f.ctx, new(emptypb.Empty))
		return errtest.Is(err, reason)
	})
}

func TestAllowDoesNotReviveStolenCredentials(t *testing.T) {
	t.Parallel()
	f := newFixture(t, 1, nil)
	server, stolen := f.Servers[0], f.enroll(pki.RoleOperator, "eve")
	fastClock, err := f.CA.Issue(pki.Template{ID: stolen.Credentials().ID, Cutoff: new(int64)}, time.Now().Add(pki.Skew/2))
	f.wantReason("issue", err, "")
	request := &operatorv1.CreateTokenRequest{Role: "operator"}
	spare := f.createToken(request)
	minted, err := operatorsvc.NewOperatorClient(f.ConnWith(server, stolen)).CreateToken(f.ctx, request)
	f.wantReason("create token", err, "")
	for _, denied := range []bool{true, false} {
		_, err := f.op.SetIdentity(f.ctx, &operatorv1.SetIdentityRequest{Uri: "spiffe://test/operator/eve", Denied: denied})
		f.wantReason("set identity", err, "")
	}
	f.awaitCall(server, stolen, pki.ReasonRevoked)
	f.awaitCall(server, pki.NewSource(fastClock), pki.ReasonRevoked)
	_, err = f.join(t.TempDir(), spare, "", "eve")
	f.wantReason("earlier token", err, "TOKEN_INVALID: was created before")
	_, err = f.join(t.TempDir(), minted.GetSecret(), "", "mallory")
	f.wantReason("token of the thief", err, "TOKEN_INVALID: was revoked")
	f.awaitCall(server, f.enroll(pki.RoleOperator, "eve"), "")
}

func TestRevokedKeyHasItsOwnCallRate(t *testing.T) {
	t.Parallel()
	f := newFixture(t, 1, func(c *cluster.Config) { c.CallLimits.CallsPerSecond = 1 })
	fetchList := func(conn grpc.ClientConnInterface) error {
		_, err := operatorsvc.NewOperatorClient(conn).GetRevocations(f.ctx, new(operatorv1.GetRevocationsRequest))
		return err
	}
	for _, role := range []pki.Role{pki.RoleClient, pki.RoleOperator} {
		stolen := f.enroll(role, "eve")
		for _, denied := range []bool{true, false} {
			_, err := f.op.SetIdentity(f.ctx, &operatorv1.SetIdentityRequest{Uri: stolen.Credentials().ID.String(), Denied: denied})
			f.wantReason("set identity", err, "")
		}
		owner, thief := f.ConnWith(f.Servers[0], f.enroll(role, "eve")), f.ConnWith(f.Servers[0], stolen)
		refusals := func() uint64 { return f.Servers[0].Server.Ports().Refusals()["rate"] }
		before := refusals()
		var wg sync.WaitGroup
		wait.Until(t, "the thief has used up its rate", func() bool {
			wg.Go(func() { _ = fetchList(thief) })
			return refusals() > before
		})
		f.wantReason("call of the owner", fetchList(owner), "")
		_ = thief.Close()
		wg.Wait()
	}
}

// The CLI sends the key of an interrupted rotation again.
func TestRetirementRequiresAnUnusedKey(t *testing.T) {
	t.Parallel()
	f := newFixture(t, 1, nil)
	next, err := pki.PrepareIssuing(filepath.Join(f.Dir, "ca"), time.Now())
	f.wantReason("prepare CA", err, "")
	cert, key, err := next.IssuingPEM()
	f.wantReason("encode CA", err, "")
	_, err = f.op.RotateAuthority(f.ctx, &operatorv1.RotateAuthorityRequest{Certificate: cert, Key: key})
	f.wantReason("rotate", err, "")
	_, err = f.op.RotateAuthority(f.ctx, &operatorv1.RotateAuthorityRequest{Certificate: cert, Key: key, Retire: true})
	f.wantReason("retire", err, "INVALID_ARGUMENT")
}

// A thief's streams end with the certificate, while its owner's follow the renewal.
func TestExpiryEndsOpenStreamsUnlessRenewed(t *testing.T) {
	t.Parallel()
	f := newFixture(t, 1, nil)
	issue := func(role pki.Role, name string) *pki.Credentials {
		creds, err := f.CA.Issue(pki.Template{ID: pki.ID{Cluster: "test", Role: role, Name: name}, TTL: 8 * time.Second}, time.Now())
		f.wantReason("issue", err, "")
		return creds
	}
	raft := f.dialRaft(f.Servers[0], pki.NewSource(issue(pki.RoleServer, "peer")))
	owner := pki.NewSource(issue(pki.RoleViewer, "v"))
	pool, err := serverpool.New(serverpool.Config{
		Servers: f.addresses(), Credentials: serverpool.MutualTLS(owner), PingAfter: 200 * time.Millisecond, PingTimeout: clustertest.Timeout,
	})
	f.wantReason("create pool", err, "")
	defer pool.Close()
	control, err := pool.Current(f.ctx)
	f.wantReason("connect", err, "")
	data, err := control.Data()
	f.wantReason("connect for data", err, "")
	stolen := f.openEcho(f.ConnWith(f.Servers[0], pki.NewSource(owner.Credentials())))
	onControl, onData := f.openEcho(control), f.openEcho(data)

	f.wantReason("renew", owner.Set(f.Source(pki.RoleViewer, "v").Credentials()), "")
	if _, err := stolen.Recv(); errs.Code(err) != codes.Unavailable {
		t.Errorf("Recv() = %v, want Unavailable", err)
	}
	_ = raft.SetDeadline(time.Now().Add(100 * time.Millisecond))
	if _, err := raft.Read(make([]byte, 1)); !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("the Raft connection ended: %v", err)
	}
	f.exchange(onControl)
	f.exchange(onData)
	f.openEcho(control)
}

// dialRaft returns an idle Raft connection. Without a first request, it would time out.
func (f *fixture) dialRaft(m *clustertest.Member, src *pki.Source) *tls.Conn {
	f.t.Helper()
	conn, err := tls.Dial("tcp", m.Address, pki.ClientConfig(src, pki.Policy{ALPN: []string{peers.ALPNRaft}}))
	f.wantReason("dial Raft", err, "")
	f.t.Cleanup(func() { _ = conn.Close() })
	_, err = io.WriteString(conn, m.Server.ID()+uuid.NewString())
	f.wantReason("send the IDs of the target and the sender", err, "")
	_, err = conn.Write([]byte{0, 0x80}) // an AppendEntries without fields
	f.wantReason("send a request", err, "")
	_, err = conn.Read(make([]byte, 4<<10))
	f.wantReason("read its answer", err, "")
	return conn
}

type echoStream = reflectionpb.ServerReflection_ServerReflectionInfoClient

// openEcho returns a stream that responds to each message.
func (f *fixture) openEcho(conn grpc.ClientConnInterface) echoStream {
	f.t.Helper()
	stream, err := reflectionpb.NewServerReflectionClient(conn).ServerReflectionInfo(f.ctx)
	f.wantReason("open stream", err, "")
	f.exchange(stream)
	return stream
}

func (f *fixture) exchange(stream echoStream) {
	f.t.Helper()
	_ = stream.Send(&reflectionpb.ServerReflectionRequest{MessageRequest: new(reflectionpb.ServerReflectionRequest_ListServices)})
	_, err := stream.Recv()
	f.wantReason("exchange", err, "")
}

func TestReauthenticationRequiresTheSameUser(t *testing.T) {
	t.Parallel()
	f := newFixture(t, 1, nil)
	login := func(name, group string, age time.Duration) *pki.Credentials {
		id := pki.ID{Cluster: "test", Role: pki.RoleClient, Name: pki.KubernetesName(name)}
		user := kubeapi.NewUser(authenticationv1.UserInfo{Username: name, Groups: []string{group}})
		creds, err := f.CA.Issue(pki.Template{ID: id, TTL: time.Hour, Attributes: string(user)}, time.Now().Add(-age))
		f.wantReason("issue", err, "")
		return creds
	}
	connect := func() (operatorsvc.EnrollmentClient, tls.ConnectionState) {
		var server peer.Peer
		conn := f.ConnWith(f.Servers[0], pki.NewSource(login("alice", "dev", 0)))
		_, err := managersvc.NewManagerClient(conn).Version(f.ctx, new(emptypb.Empty), grpc.Peer(&server))
		f.wantReason("connect", err, "")
		return operatorsvc.NewEnrollmentClient(conn), server.AuthInfo.(credentials.TLSInfo).State
	}
	api, own := connect()
	_, other := connect()
	for name, tt := range map[string]struct {
		creds  *pki.Credentials
		state  tls.ConnectionState
		reason string
	}{
		"renewed":      {login("alice", "dev", 0), own, ""},
		"replayed":     {login("alice", "dev", 0), other, pki.ReasonInvalid},
		"other user":   {login("bob", "dev", 0), own, pki.ReasonInvalid},
		"other groups": {login("alice", "none", 0), own, pki.ReasonRefused},
		"expired":      {login("alice", "dev", 2*time.Hour), own, pki.ReasonExpired},
	} {
		chain, signature, err := tt.creds.ProvePossession(tt.state)
		f.wantReason(name, err, "")
		_, err = api.Reauthenticate(f.ctx, &operatorv1.ReauthenticateRequest{Chain: chain, Signature: signature})
		f.wantReason(name, err, tt.reason)
	}
}

// saveSnapshot returns an archive and the state in it.
func (f *fixture) saveSnapshot() ([]byte, *fsm.Root) {
	f.t.Helper()
	stream, err := f.op.SaveSnapshot(f.ctx, new(operatorv1.SaveSnapshotRequest))
	f.wantReason("save snapshot", err, "")
	data, err := io.ReadAll(chunks.Reader(func() ([]byte, error) {
		c, err := stream.Recv()
		return c.GetData(), err
	}))
	f.wantReason("receive snapshot", err, "")
	a, err := archive.Open(bytes.NewReader(data))
	f.wantReason("open snapshot", err, "")
	return data, a.Snapshot.Root()
}

func (f *fixture) restoreSnapshot(m *clustertest.Member, data []byte, newKeys bool) error {
	stream, err := operatorsvc.NewOperatorClient(f.Conn(m, pki.RoleOperator, "olga")).RestoreSnapshot(f.ctx)
	if err != nil {
		return err
	}
	_ = stream.Send(&operatorv1.SnapshotChunk{Data: data, NewKeys: newKeys}) // CloseAndRecv has the error
	_, err = stream.CloseAndRecv()
	return err
}

func TestRestoreWithNewKeys(t *testing.T) {
	t.Parallel()
	old, f := newFixture(t, 1, nil), newFixture(t, 3, nil)
	old.createToken(&operatorv1.CreateTokenRequest{Role: "operator"})
	_, err := old.op.RotateAuthority(f.ctx, new(operatorv1.RotateAuthorityRequest))
	f.wantReason("rotate seal key", err, "")
	_, err = old.op.SetIdentity(f.ctx, &operatorv1.SetIdentityRequest{Uri: "spiffe://test/client/eve", Denied: true})
	f.wantReason("deny", err, "")
	snapshot, _ := old.saveSnapshot()
	target := f.Followers()[0]
	f.wantReason("same keys", old.restoreSnapshot(old.Servers[0], snapshot, true), "FAILED_PRECONDITION: still have the root")
	f.wantReason("other keys", f.restoreSnapshot(target, snapshot, false), "FAILED_PRECONDITION: cannot use the keys")
	f.wantReason("restore", f.restoreSnapshot(target, snapshot, true), "")

	for _, m := range f.Servers {
		f.awaitCall(m, f.Source(pki.RoleClient, "eve"), "IDENTITY_DENIED")
	}
	_, root := f.saveSnapshot()
	if tokens := slices.Collect(root.Tokens); len(tokens) != 1 || !tokens[0].GetRevoked() {
		t.Errorf("tokens = %v, want one that is revoked", tokens)
	}
	if level := keysCheck(target); level != health.OK {
		t.Errorf("keys check = %s, want ok", level)
	}
	f.awaitCall(target, f.enroll(pki.RoleClient, "alice"), "")
	f.CheckDigests()
}

func TestRetiredIssuerIsRefused(t *testing.T) {
	t.Parallel()
	f := newFixture(t, 3, nil)
	raft := f.dialRaft(f.Servers[1], f.Source(pki.RoleServer, "forged"))
	token := f.createToken(&operatorv1.CreateTokenRequest{Role: "operator"})
	rotate := func(ca *pki.CA) error {
		cert, key, err := ca.IssuingPEM()
		f.wantReason("encode CA", err, "")
		_, err = f.op.RotateAuthority(f.ctx, &operatorv1.RotateAuthorityRequest{Certificate: cert, Key: key, Retire: true})
		return err
	}
	next, err := pki.PrepareIssuing(filepath.Join(f.Dir, "ca"), time.Now())
	f.wantReason("prepare CA", err, "")
	f.wantReason("retire", rotate(next), "")
	f.wantReason("retry", rotate(next), "")
	f.wantReason("reactivate", rotate(f.CA), "INVALID_ARGUMENT")

	_ = raft.SetDeadline(time.Now().Add(clustertest.Timeout))
	if _, err := raft.Read(make([]byte, 1)); err == nil || errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("the forged server's Raft connection stayed open: %v", err)
	}
	_, err = f.join(t.TempDir(), token, "", "eve")
	f.wantReason("earlier token", err, "TOKEN_INVALID: was revoked")
	forged, fresh := f.Source(pki.RoleOperator, "olga"), f.enroll(pki.RoleOperator, "olga")
	f.wantReason("renew", forged.Renew(f.ctx, enroll.RemoteSigner(forged, dialer.TCP{}, f.addresses(), nil)), pki.ReasonRevoked)
	for _, m := range f.Servers {
		f.awaitCall(m, forged, pki.ReasonRevoked)
		f.awaitCall(m, fresh, "")
		if level := keysCheck(m); level != health.OK {
			t.Errorf("%s: keys check = %s, want ok", m.Name, level)
		}
	}
	_, root := f.saveSnapshot()
	thief := identity.NewSealer(f.Keyring, t.TempDir(), func() *fsm.Root { return root }, slog.New(slog.DiscardHandler))
	f.wantReason("open the keys with the stolen keyring", thief.VerifySnapshot(root, f.CA.RootPEM()), "FAILED_PRECONDITION: has no seal key")
	// Without a quorum, a restarted server cannot replay its log.
	for _, m := range f.Servers {
		f.Stop(m)
	}
	f.Restart(f.Servers[1])
	f.awaitCall(f.Servers[1], forged, pki.ReasonRevoked)
}
