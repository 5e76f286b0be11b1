//go:build linux

package membership

import (
	"context"
	"log/slog"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/cluster/consensus/replica"
	"trivet/fsm"
	"trivet/internal/auth/pki"
	"trivet/internal/auth/seal"
	"trivet/internal/errs"
	"trivet/internal/runtime/panics"
	peerv1 "trivet/proto/trivet/peer/v1"
)

const (
	bootstrapInterval = 100 * time.Millisecond
	joinInterval      = 500 * time.Millisecond
	// helloInterval applies once the cluster has formed. Hellos then propagate new
	// boot IDs and addresses and measure clocks.
	helloInterval = 5 * time.Second
	helloTimeout  = 2 * time.Second
	// joinTimeout bounds one attempt, which includes catching up with the log.
	joinTimeout = 5 * time.Minute
	// bootstrapIndex is the index of the entry with the first configuration. Only a leader adds later ones.
	bootstrapIndex = 1
)

// A Peer is one of the initial servers of a cluster.
type Peer struct {
	Name    string // as in its certificate
	Address string // host:port of its main port
}

// Local describes this server process.
type Local struct {
	Identity pki.ID
	Address  string // advertised host:port
	BootID   string
	Version  string
	Machine  string // see [MachineID]
	Started  time.Time
}

// MachineID returns an ID that all processes on one running kernel share, whatever their
// containers, or "" if there is none.
func MachineID() string {
	id, _ := os.ReadFile("/proc/sys/kernel/random/boot_id")
	return strings.TrimSpace(string(id))
}

// DiscoveryConfig configures a Discovery. Exactly one of Peers and Join is set.
type DiscoveryConfig struct {
	Local   Local
	Peers   []Peer   // initial servers, including this one
	Join    []string // addresses of members of an existing cluster
	DataDir string   // for error messages

	Raft      *replica.Replica
	Gate      *RaftGate
	Directory *Directory
	// SealKeys returns the IDs of the local seal keys.
	SealKeys func() []string
	// Ready returns an error if this server is not ready.
	Ready func() error
	// UnreachableLeader returns the ID of a leader that this server cannot reach, or "".
	UnreachableLeader func() string
	// ReplaceLost makes an initial server that finds a cluster without itself replace
	// the member at its address.
	ReplaceLost bool
	// AllowBootstrap, if not nil, must succeed before a cluster is formed. Servers that
	// all lost their data cannot tell by themselves that one existed.
	AllowBootstrap func(context.Context) error
	Logger         *slog.Logger
}

// Discovery exchanges Hello RPCs with the other servers. It uses the responses to
// bootstrap or join a cluster and to track whether this server is a member.
//
// A server bootstraps only if every initial server has answered and none has a configuration, so
// one that lost its data cannot form a second cluster beside the first. While pending or removed is
// set, [Discovery.Err] keeps the server from serving.
type Discovery struct {
	cfg   DiscoveryConfig
	dir   *Directory
	log   *slog.Logger
	fatal chan error // holds the first reason to exit

	// pending is set while the latest answer from a server with a configuration omits this one,
	// and so does the local configuration. It rules out a bootstrap.
	pending atomic.Bool
	// removed stays set until the server is added again. With it, the replica is silenced, so that
	// it starts no elections among servers that have moved on.
	removed atomic.Bool
	// obstacle is the latest failure to form or join a cluster.
	obstacle atomic.Pointer[errs.Error]

	// bootstrapping is held from the last check before a bootstrap until its end. It guards greeting.
	bootstrapping sync.Mutex
	greeting      greeting

	mu sync.Mutex // guards the remaining fields
	// dropped is set if a recovery has left this server out, or it is denied. Unlike a removal, that is final.
	dropped bool
	// wasMember is set once the local configuration has included this server, and is never
	// cleared. It tells a removal from a join that has not happened yet.
	wasMember bool
	// excludedBy tells, by server ID, whether that server's latest answer omitted this one. It is
	// emptied when wasMember is set, so answers from before a join do not count as a removal.
	excludedBy map[string]bool
	// emptyLog tells, by server ID, whether that server's latest answer showed no entry after
	// bootstrapIndex. It is kept only while the gate is closed.
	emptyLog map[string]bool
	// predecessor is the ID of the member that peers list at this server's address. It is never
	// this server's own.
	predecessor string
	referrals   []string // addresses to probe in the next round
}

// NewDiscovery returns a Discovery. It opens cfg.Gate immediately if the replica
// cannot have lost state.
func NewDiscovery(cfg DiscoveryConfig) *Discovery {
	d := &Discovery{
		cfg: cfg, dir: cfg.Directory, log: cfg.Logger, fatal: make(chan error, 1),
		excludedBy: make(map[string]bool), emptyLog: make(map[string]bool),
	}
	cfg.Raft.SetAddress(cfg.Raft.ID(), cfg.Local.Address)
	if cfg.Raft.HasState() || cfg.Raft.Fresh() {
		cfg.Gate.open.Store(true)
	}
	return d
}

// hasConfiguration reports whether Raft knows any members. A server that has only voted
// has state without them.
func (d *Discovery) hasConfiguration() bool {
	members := d.dir.raft.Members()
	return len(members) > 0
}

// Info returns the current description of this server.
func (d *Discovery) Info() *peerv1.ServerInfo {
	l, unreachable := d.cfg.Local, d.dir.listOneWay()
	if leader := d.cfg.UnreachableLeader(); leader != "" && !slices.Contains(unreachable, leader) {
		unreachable = append(unreachable, leader)
	}
	info := &peerv1.ServerInfo{
		Id: d.cfg.Raft.ID(), Name: l.Identity.Name, Address: l.Address, BootId: l.BootID,
		ClusterId: l.Identity.Cluster, HasState: d.hasConfiguration(), Time: time.Now().UnixNano(),
		Version: l.Version, CommandVersion: fsm.CommandVersion, Schema: fsm.SchemaVersion,
		SealKeys: d.cfg.SealKeys(), DiskFull: d.cfg.Raft.DiskCondition().Full,
		Epoch: d.cfg.Raft.Epoch(), Dropped: d.listDropped(), Unreachable: unreachable, Machine: l.Machine,
		Origin: d.dir.root().Origin(),
	}
	if d.cfg.Raft.Halted().IsFork() {
		info.Forked, info.Denials = true, slices.Collect(d.dir.root().Identities)
	}
	return info
}

// HandleHello records the calling server and returns the response to its Hello.
func (d *Discovery) HandleHello(caller *peerv1.ServerInfo) *peerv1.HelloResponse {
	d.recordGreeting(caller)
	d.dir.put(caller)
	d.dir.recordHeard(caller.GetId())
	d.stopIfDropped(caller)
	members := d.dir.configuration()
	resp := &peerv1.HelloResponse{
		Server: d.Info(), Configuration: members, Problem: d.describeProblem(), Indexes: d.describeIndexes(),
		Member: slices.ContainsFunc(members, func(m *peerv1.ServerInfo) bool { return m.GetId() == caller.GetId() }),
	}
	if d.cfg.Raft.LeaderTerm() != 0 {
		resp.History = d.dir.root().History().Encode()
	}
	return resp
}

// Run bootstraps or joins the cluster, then keeps sending Hellos until ctx is done.
func (d *Discovery) Run(ctx context.Context) {
	d.dir.put(d.Info())
	for {
		said := d.standing()
		d.probeAll(ctx)
		d.stopIfGivenUp(said)
		interval, err := d.advance(ctx)
		if ctx.Err() != nil {
			return
		}
		d.recordObstacle(err)
		if d.awaitNextRound(ctx, interval, said) != nil {
			return
		}
	}
}

// advance takes the next step toward membership and returns the delay until the next.
func (d *Discovery) advance(ctx context.Context) (time.Duration, error) {
	switch configured, pending := d.hasConfiguration(), d.pending.Load(); {
	case configured && pending && !d.removed.Load():
		// This server has a configuration, but is waiting to become a member.
		return joinInterval, nil
	case configured:
		return helloInterval, nil
		// A server that was told to join never bootstraps, even if no one answers.
	case len(d.cfg.Join) > 0:
		return joinInterval, d.join(ctx, "")
	case pending && d.cfg.ReplaceLost:
		// The cluster exists and may still list this server's previous ID.
		return joinInterval, d.replacePredecessor(ctx)
	case pending:
		// Only an operator can know that the previous holder of this name is gone for good.
		return joinInterval, errs.Errorf(codes.FailedPrecondition, "the cluster already exists").
			WithHint("if this server lost its data, run `trivet admin server add %s --replaces %s`",
				d.cfg.Local.Address, d.cfg.Local.Identity.Name)
	}
	if err := d.bootstrap(ctx); err != nil {
		return joinInterval, err
	}
	return bootstrapInterval, nil
}

// replacePredecessor joins in place of the member that lost its data. The leader checks
// that the member is gone and that the change keeps a quorum.
func (d *Discovery) replacePredecessor(ctx context.Context) error {
	d.mu.Lock()
	predecessor := d.predecessor
	d.mu.Unlock()
	err := d.join(ctx, predecessor)
	if errs.Code(err) == codes.Unavailable {
		return errs.New(codes.Unavailable, "NO_LEADER", "its data is lost, and the other servers have no quorum to replace it").
			WithHint(`start the other servers; if another one lost its data too, see "Lost volumes" in docs/guides/upgrade.md`)
	}
	return err
}

// probeAll probes the initial servers, members and join addresses in parallel.
func (d *Discovery) probeAll(ctx context.Context) {
	names := make(map[string]string) // by address; empty if any name is acceptable
	for _, address := range slices.Concat(d.cfg.Join, d.listClaimedAddresses(), d.takeReferrals()) {
		names[address] = ""
	}
	for _, m := range d.cfg.Raft.Others() {
		names[m.Address] = ""
	}
	// The initial servers come last, so that their expected names are not overwritten.
	for _, p := range d.cfg.Peers {
		names[p.Address] = p.Name
	}
	delete(names, d.cfg.Local.Address)

	var wg sync.WaitGroup
	for address, name := range names {
		wg.Go(func() { d.probe(ctx, address, name) })
	}
	wg.Wait()
	if !slices.ContainsFunc(d.dir.discovered(), (*peerv1.ServerInfo).GetHasState) {
		d.pending.Store(false) // the last member lost its data as well
	}
}

// probe sends one Hello and records the response.
func (d *Discovery) probe(ctx context.Context, address, wantName string) {
	defer panics.Recover(nil) // the next round probes again
	current := !d.cfg.Gate.open.Load() && d.confirmLeader(ctx, address)
	start := time.Now()
	resp, err := d.sendHello(ctx, address, helloTimeout)
	d.dir.recordProbe(address, start, err == nil)
	if errs.Reason(err) == pki.ReasonRevoked {
		// A server that was removed before a retirement of its issuing CA can learn nothing else.
		d.log.Warn("another server refuses this server's certificate", "address", address, "err", err,
			"hint", "if this persists although the others have a leader, move this server's data and credentials directories aside, "+
				"and join with a token from "+
				"`trivet admin token create --role server --name "+d.cfg.Local.Identity.Name+"`; "+
				`see "Replace a server" in docs/guides/upgrade.md`)
	}
	if err != nil {
		d.log.Debug("hello failed", "server", wantName, "address", address, "err", err)
		return
	}
	rtt, info := time.Since(start), resp.GetServer()
	// A wrong address in peers must not bring another server into the first configuration. Later,
	// members are known by ID, and an address may have passed to a replacement.
	if wantName != "" && info.GetName() != wantName && !d.hasConfiguration() {
		d.log.Error("unexpected server at peer address", "address", address, "want", wantName, "got", info.GetName())
		return
	}
	// The peer read its clock about half a round trip ago.
	d.dir.Observe(info.GetId(), rtt, time.Duration(info.GetTime()-time.Now().UnixNano())+rtt/2)
	d.dir.put(info)
	if d.dir.isStranger(info) {
		return // it is recorded only so that doctor can name it
	}
	d.stopIfDropped(info)
	d.compareHistory(resp)
	// Follow a move only to an address at which the server has just answered.
	if info.GetAddress() == address {
		d.followMove(ctx, info)
	}
	d.recordReferrals(resp.GetConfiguration())
	if len(d.cfg.Join) > 0 && !d.hasConfiguration() {
		// The leader may not be among the join addresses.
		for _, member := range resp.GetConfiguration() {
			if member.GetName() != "" {
				d.dir.putIfAbsent(member)
			}
		}
	}
	d.updateStatus(resp)
	d.decideGate(resp, current)
}

// confirmLeader reports whether the server at address is the leader and has applied every
// entry that was committed before the call.
func (d *Discovery) confirmLeader(ctx context.Context, address string) bool {
	client, err := d.dir.pool.Client(address)
	if err != nil {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, helloTimeout)
	defer cancel()
	_, err = client.ReadRevision(ctx, &peerv1.ReadRevisionRequest{})
	return err == nil
}

func (d *Discovery) sendHello(ctx context.Context, address string, timeout time.Duration) (*peerv1.HelloResponse, error) {
	client, err := d.dir.pool.Client(address)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	resp, err := client.Hello(ctx, &peerv1.HelloRequest{Server: d.Info()})
	// The answer to a revoked caller names no process.
	if peer := resp.GetServer(); err == nil && peer.GetBootId() == "" {
		d.stopIfDropped(peer)
		d.stopIfDenied(peer, resp.GetDeniedAt())
		return nil, errs.New(codes.Unavailable, pki.ReasonRevoked, "%s refuses this server", peer.GetName())
	}
	return resp, err
}

// join sends a Join RPC to each known server until one succeeds. replaces is the ID of
// a member to remove, or "". The leader's error takes precedence over the errors of other servers.
func (d *Discovery) join(ctx context.Context, replaces string) error {
	failure := errNoLeader()
	if !d.cfg.Gate.open.Load() {
		return failure // no leader has answered a Hello, and none could send its log through the gate
	}
	if err := d.checkOneCluster(); err != nil {
		return err
	}
	// Only the leader accepts, and it may be a server that is known only from the Hellos.
	addresses := slices.Clone(d.cfg.Join)
	for _, info := range d.dir.discovered() {
		if info.GetId() != d.cfg.Raft.ID() && !slices.Contains(addresses, info.GetAddress()) {
			addresses = append(addresses, info.GetAddress())
		}
	}
	for _, address := range addresses {
		client, err := d.dir.pool.Client(address)
		if err != nil {
			return err
		}
		joinCtx, cancel := context.WithTimeout(ctx, joinTimeout)
		_, err = client.Join(joinCtx, &peerv1.JoinRequest{Server: d.Info(), Replaces: replaces})
		cancel()
		switch {
		case err == nil:
			d.pending.Store(false)
			d.log.Info("joined the cluster", "via", address, "replaces", replaces)
			return nil
		case errs.Reason(err) != "NOT_LEADER" && errs.Code(failure) == codes.Unavailable:
			failure = err
		}
	}
	return failure
}

// bootstrap writes the initial configuration once all initial servers have
// responded and none has state. If one has state, the cluster already exists and
// its leader will contact this server.
func (d *Discovery) bootstrap(ctx context.Context) error {
	initial := slices.DeleteFunc(d.dir.discovered(), func(info *peerv1.ServerInfo) bool { return !d.isInitial(info) })
	// The configuration needs every ID, and a server that is silent may be the one that has state.
	if len(initial) != len(d.cfg.Peers) {
		return nil
	}
	// Such servers could not decrypt each other's secrets.
	if names, _ := d.SealKeyMismatches(); len(names) > 0 {
		return errs.Errorf(codes.FailedPrecondition, "cannot bootstrap: no seal key in common with %s", strings.Join(names, ", ")).
			WithHint("copy the %s file created by `trivet admin ca init` to every server", seal.FileName)
	}
	self := d.cfg.Raft.ID()
	var members []replica.Member
	for _, info := range initial {
		if info.GetHasState() && info.GetId() != self {
			return nil
		}
		members = append(members, replica.Member{ID: info.GetId(), Address: info.GetAddress(), Voter: true})
	}
	// Every initial server writes the configuration, and all must write the same.
	slices.SortFunc(members, func(a, b replica.Member) int { return strings.Compare(a.ID, b.ID) })
	if allow := d.cfg.AllowBootstrap; allow != nil {
		if err := allow(ctx); err != nil {
			return err
		}
	}
	// Bootstrap does nothing if Raft has state, as after a vote. The configuration then comes
	// from the leader.
	if err := d.writeConfiguration(members); err != nil || !d.hasConfiguration() {
		return err
	}
	d.cfg.Gate.open.Store(true)
	d.log.Info("bootstrapped", "servers", len(members))
	if members[0].ID == self {
		// A new cluster has no leader, so skip the election timeout. Only one server does, or
		// they would split the vote.
		if err := d.cfg.Raft.ElectNow(); err != nil {
			d.log.Warn("failed to start the first election; waiting for the timeout", "err", err)
		}
	}
	return nil
}

func (d *Discovery) writeConfiguration(members []replica.Member) error {
	d.bootstrapping.Lock()
	defer d.bootstrapping.Unlock()
	if err := d.checkNotGreeted(); err != nil {
		return err
	}
	return d.cfg.Raft.Bootstrap(members)
}

// SealKeyMismatches returns the sorted names of the peers that share no seal key
// with this server, and the number of peers compared.
func (d *Discovery) SealKeyMismatches() (names []string, compared int) {
	local := d.cfg.SealKeys()
	for _, info := range d.dir.PeerInfos() {
		if len(info.GetSealKeys()) == 0 {
			continue // second-hand description
		}
		compared++
		if !slices.ContainsFunc(info.GetSealKeys(), func(id string) bool { return slices.Contains(local, id) }) {
			names = append(names, info.GetName())
		}
	}
	slices.Sort(names)
	return names, compared
}
