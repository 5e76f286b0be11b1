//go:build e2e

package cluster_test

import (
	"bytes"
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"net"
	"path/filepath"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"trivet/cluster/backup"
	"trivet/cluster/consensus/peers"
	"trivet/fsm"
	"trivet/internal/auth/pki"
	"trivet/internal/rpc/dialer"
	"trivet/internal/rpc/serverpool"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/test/kit/clustertest"
	"trivet/test/kit/tcptest"
	"trivet/test/kit/wait"
)

// greetingLayer begins each Raft connection with the IDs of its target and its sender.
type greetingLayer struct {
	*peers.StreamLayer
	ids string
}

func (l greetingLayer) Dial(address raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	conn, err := l.StreamLayer.Dial(address, timeout)
	if err == nil {
		_, err = io.WriteString(conn, l.ids)
	}
	return conn, err
}

// sendHalfSnapshot acts as a leader whose machine dies while it sends a snapshot: the connection stays open.
func sendHalfSnapshot(t *testing.T, c *clustertest.Cluster, leader, follower *clustertest.Member) {
	conf := pki.ClientConfig(c.Source(pki.RoleServer, leader.Name), pki.Policy{})
	layer := greetingLayer{peers.NewStreamLayer(tcptest.Listen(t), conf, clustertest.Timeout), follower.Server.ID() + leader.Server.ID()}
	transport := raft.NewNetworkTransportWithLogger(layer, 1, time.Hour, hclog.NewNullLogger())
	var state bytes.Buffer
	_, err := leader.Server.State().WriteTo(&state)
	must(t, err)
	state.Write(make([]byte, 1<<20)) // more than the transport buffers
	at := leader.Server.Root().Position()
	req := &raft.InstallSnapshotRequest{
		RPCHeader:       raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(leader.Server.ID()), Addr: []byte(leader.Address)},
		SnapshotVersion: raft.SnapshotVersionMax, Term: leader.Server.Replica().Term(),
		LastLogIndex: at.Index, LastLogTerm: at.Term, Size: 2 * int64(state.Len()),
		Configuration: raft.EncodeConfiguration(raft.Configuration{Servers: leader.Server.Replica().Servers()}),
	}
	rest, silence := io.Pipe()
	done := make(chan error, 1)
	go func() {
		done <- transport.InstallSnapshot("", raft.ServerAddress(follower.Address), req, new(raft.InstallSnapshotResponse), io.MultiReader(&state, rest))
	}()
	t.Cleanup(func() {
		silence.CloseWithError(net.ErrClosed)
		<-done
		must(t, transport.Close())
	})
	wait.Until(t, "the follower receives the snapshot", func() bool {
		begun, _ := filepath.Glob(filepath.Join(follower.DataDir, "raft", "snapshots", "*.tmp"))
		return len(begun) > 0
	})
}

func TestLeaderDiesWhileItSendsASnapshot(t *testing.T) {
	t.Parallel()
	c := clustertest.Start(t, 3, nil)
	leader, followers := c.Leader(), c.Followers()
	sendHalfSnapshot(t, c, leader, followers[0])
	leader.Server.Replica().SetSilent(true) // or it would hand the leadership over
	c.Stop(leader)
	op := operatorsvc.NewOperatorClient(c.Conn(followers[1], pki.RoleOperator, "op"))
	wait.For(t, clustertest.Timeout, "the two others take a write", func() error {
		_, err := op.PutConfig(t.Context(), &operatorv1.PutConfigRequest{Key: "k"})
		return err
	})
}

// A deadEnd is a connection whose peer loses its power once isDead is set. It then takes everything, and sends nothing.
type deadEnd struct {
	net.Conn
	isDead *atomic.Bool
}

func (c deadEnd) Write(p []byte) (int, error) {
	if c.isDead.Load() {
		return len(p), nil
	}
	return c.Conn.Write(p)
}

func (c deadEnd) Read(p []byte) (int, error) {
	for {
		n, err := c.Conn.Read(p)
		if err != nil || !c.isDead.Load() {
			return n, err
		}
	}
}

func TestServerDiesDuringUpload(t *testing.T) {
	t.Parallel()
	c := clustertest.Start(t, 1, nil)
	var isDead atomic.Bool
	pool, err := serverpool.New(serverpool.Config{
		Servers: []string{c.Leader().Address}, Credentials: serverpool.MutualTLS(c.Source(pki.RoleOperator, "op")),
		Dialer: dialer.Func(func(ctx context.Context, address string) (net.Conn, error) {
			conn, err := dialer.TCP{}.Dial(ctx, address)
			return deadEnd{conn, &isDead}, err
		}),
	})
	must(t, err)
	defer pool.Close()
	stream, err := operatorsvc.NewOperatorClient(pool).RestoreSnapshot(testContext(t))
	must(t, err)
	isDead.Store(true)
	// The slowest link would need a minute for the window that this fills.
	go func() {
		for stream.Send(&operatorv1.SnapshotChunk{Data: make([]byte, 256<<10)}) == nil {
		}
	}()
	select {
	case <-stream.Context().Done():
	case <-time.After(clustertest.Timeout):
		t.Error("the client still waits for its server")
	}
}

// connectWithMemory connects as one process of a client that keeps what it learns in dir.
func connectWithMemory(t *testing.T, c *clustertest.Cluster, dir string, addresses ...string) (server string, err error) {
	pool, err := serverpool.New(serverpool.Config{
		Servers: addresses, Learned: serverpool.OpenAddressBook(dir), OutageTimeout: -1,
		Credentials: serverpool.MutualTLS(c.Source(pki.RoleOperator, "op")),
	})
	must(t, err)
	defer pool.Close()
	conn, err := pool.Current(testContext(t))
	if err != nil {
		return "", err
	}
	return conn.Address, nil
}

// The followers stop before they have the state, and the former leader comes back last.
func TestRestoreWithoutQuorumShowsNothing(t *testing.T) {
	t.Parallel()
	c := clustertest.Start(t, 3, nil)
	leader, followers, memory := c.Leader(), c.Followers(), t.TempDir()
	op := operatorsvc.NewOperatorClient(c.Conn(leader, pki.RoleOperator, "op"))
	for i := range 100 {
		value := make([]byte, 32<<10)
		rand.Read(value)
		_, err := op.PutConfig(testContext(t), &operatorv1.PutConfigRequest{Key: fmt.Sprint("key-", i), Value: value})
		must(t, err)
	}
	saved := saveSnapshot(t, leader)
	ctx, cancel := context.WithCancel(testContext(t))
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		_, _ = leader.Server.Backup().Restore(ctx, bytes.NewReader(saved), backup.RestoreOptions{}) // either outcome is right
	}()
	wait.Until(t, "the restore has begun", func() bool {
		root := leader.Server.Root()
		return root.Len(fsm.TableParts) > 0 || root.Meta().GetRestoreEpoch() > 0
	})
	leader.Server.Replica().WithholdHeartbeats(true)
	_, _ = connectWithMemory(t, c, memory, leader.Address) // it stores whatever the leader shows
	shown := leader.Server.Root().Meta().GetRestoreEpoch()
	cancel()
	<-ended
	for _, m := range append(followers, leader) {
		c.Stop(m)
	}

	for _, m := range followers {
		c.Restart(m)
	}
	next := c.Leader()
	if epoch := next.Server.Root().Meta().GetRestoreEpoch(); epoch < shown {
		t.Errorf("the cluster goes on at epoch %d, but its leader had shown %d", epoch, shown)
	}
	if _, err := connectWithMemory(t, c, memory, next.Address); err != nil {
		t.Errorf("the client is locked out: %v", err)
	}
	c.Restart(leader)
	c.Leader()
	_, err := leader.Server.Backup().Restore(testContext(t), bytes.NewReader(saved), backup.RestoreOptions{})
	must(t, err)
	c.CheckDigests()
}
