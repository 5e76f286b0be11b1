//go:build e2e

package cluster_test

import (
	"bytes"
	"context"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/cluster"
	"trivet/cluster/backup"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/health"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/test/kit/clustertest"
	"trivet/test/kit/errtest"
	"trivet/test/kit/wait"
)

// startAlone starts a server with the keys of c, which lists only itself as a peer.
func startAlone(c *clustertest.Cluster) (*clustertest.Cluster, *clustertest.Member) {
	other := c.StartFresh(1)
	return other, other.Servers[0]
}

func TestServerOfAnotherClusterIsRefused(t *testing.T) {
	t.Parallel()
	c := clustertest.Start(t, 3, nil)
	ctx := testContext(t)
	_, empty := startAlone(c)
	_, restored := startAlone(c)
	_, err := restored.Server.Backup().Restore(ctx, bytes.NewReader(saveSnapshot(t, c.Leader())), backup.RestoreOptions{})
	must(t, err)
	op := operatorsvc.NewOperatorClient(c.Conn(c.Followers()[0], pki.RoleOperator, "op"))
	before := voters(t, c.Leader())
	for _, stranger := range []*clustertest.Member{empty, restored} {
		_, err := op.AddPeer(ctx, &operatorv1.AddPeerRequest{Address: stranger.Address})
		if !errtest.Is(err, "FAILED_PRECONDITION: has the data of another cluster") || !strings.Contains(errs.From(err).Hint, "to wipe it") {
			t.Errorf("AddPeer() = %v, want a refusal that says how to wipe the server", err)
		}
		if n := len(stranger.Server.Replica().Members()); n != 1 || stranger.Server.Replica().Halted() != nil {
			t.Errorf("the refused server has %d members, or is halted", n)
		}
	}
	if after := voters(t, c.Leader()); len(after) != len(before) {
		t.Errorf("members = %v, want %v", after, before)
	}
	developer := operatorsvc.NewOperatorClient(c.Conn(c.Leader(), pki.RoleClient, "dana"))
	if _, err := developer.ListWorkloads(ctx, new(operatorv1.ListWorkloadsRequest)); err != nil {
		t.Errorf("a developer is locked out: %v", err)
	}
}

// A member loses its data, and starts with itself as the only peer before any other has called it.
func TestMemberThatStartsAloneIsNamed(t *testing.T) {
	t.Parallel()
	alone := ""
	c := clustertest.Start(t, 3, func(cfg *cluster.Config) {
		cfg.Peers = slices.DeleteFunc(cfg.Peers, func(p cluster.Peer) bool { return cfg.Name == alone && p.Name != alone })
	})
	stranger, others, memory := c.Servers[0], c.Servers[1:], t.TempDir()
	addresses := []string{stranger.Address, others[0].Address, others[1].Address}
	_, err := connectWithMemory(t, c, memory, addresses...)
	must(t, err)
	for _, m := range c.Servers {
		c.Stop(m)
	}
	alone = stranger.Name
	must(t, os.RemoveAll(stranger.DataDir))
	c.Restart(stranger)
	c.Leader()
	if _, err := connectWithMemory(t, c, memory, addresses...); err == nil || !strings.Contains(err.Error(), "separate cluster") {
		t.Errorf("connect while only the stranger runs: %v, want a refusal", err)
	}

	for _, m := range others {
		c.Restart(m)
	}
	c.Leader()
	if address, err := connectWithMemory(t, c, memory, addresses...); err != nil || address == stranger.Address {
		t.Errorf("the client has connected to %s, %v; want one of its own cluster", address, err)
	}
	resp, err := operatorsvc.NewOperatorClient(c.Conn(others[0], pki.RoleOperator, "op")).Diagnose(testContext(t), new(operatorv1.DiagnoseRequest))
	must(t, err)
	isSplit := func(f *operatorv1.Finding) bool {
		return f.GetCheck() == health.Split && strings.Contains(f.GetMessage(), "2 separate clusters: "+stranger.Name+" at "+stranger.Address+";")
	}
	if !slices.ContainsFunc(resp.GetFindings(), isSplit) {
		t.Errorf("findings = %v, want one that names the clusters", resp.GetFindings())
	}
}

func TestServerJoinsNoneOfTwoClusters(t *testing.T) {
	t.Parallel()
	var second string
	c := clustertest.Start(t, 1, func(cfg *cluster.Config) {
		if len(cfg.Join) > 0 {
			cfg.Join = append(cfg.Join, second)
		}
	})
	_, stranger := startAlone(c)
	second = stranger.Address
	awaitCheck(t, c.Join("server-2"), "membership", health.Critical, "belong to separate clusters")
}

func TestNewServersAdmitEarlierOperatorsOnlyToRestore(t *testing.T) {
	t.Parallel()
	c := clustertest.Start(t, 1, nil)
	ctx := testContext(t)
	// These are like the certificates that the first cluster issues and renews.
	issue := func(name string) *pki.Source {
		id := pki.ID{Cluster: "test", Role: pki.RoleOperator, Name: name}
		creds, err := c.CA.Issue(pki.Template{ID: id, TTL: time.Hour, Cutoff: new(int64(1))}, time.Now())
		must(t, err)
		return pki.NewSource(creds)
	}
	olga, mallory := issue("olga"), issue("mallory")
	_, err := operators(c)[0].SetIdentity(ctx, &operatorv1.SetIdentityRequest{Uri: mallory.Credentials().ID.String(), Denied: true})
	must(t, err)
	saved := saveSnapshot(t, c.Leader())

	fresh, server := startAlone(c)
	write := func(src *pki.Source) error {
		_, err := operatorsvc.NewOperatorClient(fresh.ConnWith(server, src)).PutConfig(ctx, &operatorv1.PutConfigRequest{Key: "k"})
		return err
	}
	restore := func(src *pki.Source) error {
		stream, err := operatorsvc.NewOperatorClient(fresh.ConnWith(server, src)).RestoreSnapshot(ctx)
		must(t, err)
		_ = stream.Send(&operatorv1.SnapshotChunk{Data: saved}) // CloseAndRecv has the error
		_, err = stream.CloseAndRecv()
		return err
	}
	wait.For(t, clustertest.Timeout, "the denied operator has renewed", func() error {
		return mallory.Renew(ctx, func(ctx context.Context, csr []byte) (pki.Signed, error) {
			resp, err := operatorsvc.NewEnrollmentClient(fresh.ConnWith(server, mallory)).Renew(ctx, &operatorv1.RenewRequest{Csr: csr})
			return pki.Signed{Chain: resp.GetChain(), Roots: resp.GetRoots()}, err
		})
	})
	for _, src := range []*pki.Source{olga, mallory} {
		if err := write(src); !errtest.Is(err, "PERMISSION_DENIED: the servers are newer than your certificate") {
			t.Errorf("%s writes before the restore: %v", src.Credentials().ID, err)
		}
	}
	if err := restore(mallory); !errtest.Is(err, "IDENTITY_DENIED: according to the snapshot") {
		t.Errorf("the denied operator restores: %v", err)
	}
	newcomer := fresh.Source(pki.RoleOperator, "from-the-ca")
	must(t, write(newcomer))
	op := operatorsvc.NewOperatorClient(fresh.ConnWith(server, newcomer))
	policy := &operatorv1.Policy{Name: "first", Identities: []string{"spiffe://*/client/*"}, Namespaces: []string{"default"}}
	must(t, errOf(op.PutPolicy(ctx, &operatorv1.PutPolicyRequest{Policy: policy})))
	if err := restore(olga); !errtest.Is(err, "PERMISSION_DENIED: the servers are newer than your certificate") {
		t.Errorf("an earlier operator overwrites a cluster that has started empty: %v", err)
	}
	must(t, errOf(op.DeletePolicy(ctx, &operatorv1.DeletePolicyRequest{Name: "first"})))
	must(t, restore(olga))
	must(t, write(olga))
	if err := write(mallory); !errtest.Is(err, "IDENTITY_DENIED: deny-list") {
		t.Errorf("the denied operator writes after the restore: %v", err)
	}
}

func TestCallThatPrecedesTheFirstLeaderIsJudgedToo(t *testing.T) {
	t.Parallel()
	c := clustertest.Start(t, 3, nil)
	id := pki.ID{Cluster: "test", Role: pki.RoleOperator, Name: "mallory"}
	creds, err := c.CA.Issue(pki.Template{ID: id, TTL: time.Hour, Cutoff: new(int64(1))}, time.Now())
	must(t, err)
	for _, m := range c.Servers {
		c.Stop(m)
		must(t, os.RemoveAll(m.DataDir))
	}
	c.Restart(c.Servers[0])
	op := operatorsvc.NewOperatorClient(c.ConnWith(c.Servers[0], pki.NewSource(creds)))
	ctx, outcome := testContext(t), make(chan error)
	go func() {
		for {
			_, err := op.PutConfig(ctx, &operatorv1.PutConfigRequest{Key: "k"})
			if errs.Code(err) != codes.Unavailable {
				outcome <- err
				return
			}
		}
	}()
	c.Restart(c.Servers[1])
	c.Restart(c.Servers[2])
	err = <-outcome
	if !errtest.Is(err, "PERMISSION_DENIED: the servers are newer than your certificate") {
		t.Errorf("an earlier operator writes while the servers start: %v", err)
	}
	if errs.From(err).Meta[errs.KeyNoPolicies] == "" {
		t.Errorf("a running intercept would end with %v, and not wait for the restore", err)
	}
}
