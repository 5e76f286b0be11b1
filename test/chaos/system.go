//go:build linux

package chaos

import (
	"context"
	"errors"
	"net/netip"
	"os"
	"time"

	"trivet/cluster"
	"trivet/internal/config"
	"trivet/internal/timing/retry"
	"trivet/node/traffic/steal/sklookup"
	"trivet/test/chaos/planted"
	"trivet/test/kit/netsim"
	"trivet/test/kit/pgtest"
)

// System tests a whole installation under lasting faults.
var System = &Suite{
	faults: []faultKind{
		{name: "server-lost", run: (*run).loseServer},
		{name: "server-readdressed", run: (*run).readdressInTurn},
		{name: "servers-readdressed", run: (*run).readdressAtOnce},
		{name: "servers-replaced", run: (*run).replaceServers},
		{name: "quorum-lost", run: (*run).loseQuorum},
		{name: "quorum-destroyed", run: (*run).destroyQuorum},
		{name: "restore", run: (*run).restoreOnFreshServers},
		{name: "server-expired", run: (*run).expireServer},
		{name: "node-dead", run: (*run).loseNode, overlaps: true},
		{name: "node-restarted", run: (*run).restartAnyNode, overlaps: true},
		{name: "node-crashing", run: (*run).crashNodeProcesses, overlaps: true},
		{name: "node-upgraded", run: (*run).upgradeNode, overlaps: true},
		{name: "node-partitioned", run: (*run).partitionNode, overlaps: true},
		{name: "node-disk-full", run: (*run).fillNodeDisk, overlaps: true},
		{name: "node-disk-frozen", run: (*run).freezeNodeDisk, overlaps: true, freezesDisk: true},
		{name: "logs-blocked", run: (*run).blockAllLogs, overlaps: true},
		{name: "node-expired", run: (*run).expireNode, overlaps: true},
		{name: "sink-down", run: (*run).stopSink, overlaps: true},
		{name: "client-paused", run: (*run).pauseClient, overlaps: true},
		{name: "client-asleep", run: (*run).suspendClient, overlaps: true},
		{name: "client-denied", run: (*run).denyClient, overlaps: true},
		{name: "client-expired", run: (*run).expireClient, overlaps: true},
		{name: "server-one-way", run: (*run).blockForwarding},
		{name: "server-disk-full", run: (*run).fillServerDisk},
		{name: "server-disk-hung", run: (*run).hangLeaderDisk, needsHooks: true},
		{name: "servers-return", run: (*run).returnAfterRecovery},
		{name: "clock-leader", run: (*run).leadWithWrongClock, needsHooks: true},
		{name: "clock-server", run: (*run).skewServer, needsHooks: true},
		{name: "clock-servers", run: (*run).skewServers, needsHooks: true},
		{name: "clock-node", run: (*run).skewNode, needsHooks: true},
		{name: "clock-client", run: (*run).skewClient, needsHooks: true},
	},
	bugs: []planted.Bug{
		planted.NoModuleFailover, planted.NoBundleRepair, planted.NoRevocationAtNode, planted.LeaderOnlyLeases,
		planted.TimeRatchet,
	},
	required:  []string{countRequests, countExchanges, countRows, countRollouts, string(CheckSteering), string(CheckDoctor)},
	supported: func() error { return errors.Join(sklookup.Probe(), pgtest.CheckInstalled()) },
	// Large packets save CPU time in the simulated network.
	network: netsim.Options{Subnet: netip.MustParsePrefix("10.78.0.0/16"), MTU: 32 << 10},
	server: cluster.ConfigFile{
		Modules: cluster.ModulesConfig{AllowUnsigned: true},
		// A short log makes new servers install snapshots.
		Snapshot: cluster.SnapshotConfig{Threshold: 256, Interval: config.Duration(10 * time.Second), TrailingLogs: 64},
	},
	serverDisk: 512 << 20,
	poll:       retry.Backoff{Min: 200 * time.Millisecond, Max: 2 * time.Second},
	minPause:   3 * time.Second, maxPause: 3 * time.Second,
	start: (*run).install,
	recover: func(r *run, ctx context.Context) error {
		// Only the operator updates the addresses, because a silent one delays each command.
		return sequence(ctx, r.awaitRepaired, apply(r.writeContext, r.operator))
	},
}

// An installation is the model of everything that [System] adds to the servers.
type installation struct {
	nodes    []*node
	operator *user
	users    []*user // those with a running command
	routes   []*route
	postgres *pgtest.Server
	modules  moduleState
	written  []string // acknowledged configuration keys

	// proxyAddress, if set, is where callers reach the only pod. Without root, the node is a proxy in front of it.
	proxyAddress string
	// clientEnv is added to the environment of long-running commands.
	clientEnv []string
	// subjects are the processes that a soak measures.
	subjects []*subject
}

// useFeatures makes a write, a rollout, an intercept and a port forward.
func (r *run) useFeatures(ctx context.Context) error {
	return sequence(ctx, r.writeKey, r.rollOut, r.useIntercept, r.usePortForward)
}

// serveUsers checks that traffic goes on, and that a new user can log in and intercept.
func (r *run) serveUsers(ctx context.Context) error {
	return sequence(ctx, r.awaitTraffic, r.useLogin, r.useIntercept, r.writeKey, r.awaitTraffic)
}

// useLogin redeems a token as a new user, and uses the result.
func (r *run) useLogin(ctx context.Context) error {
	u := &user{name: r.newName("guest"), host: r.operator.host}
	login, err := r.prepareLogin(ctx, u)
	if err != nil {
		return err
	}
	return sequence(ctx, login, r.commandAs(u, "list", "-n", namespace))
}

// prepareLogin creates a token and returns the action that redeems it.
func (r *run) prepareLogin(ctx context.Context, u *user) (action, error) {
	token, err := r.createToken(ctx, "client", u.name)
	if err != nil {
		return nil, err
	}
	file := r.cluster.Path(u.name + ".token")
	args := []string{"login", "--token", "@" + file}
	for _, address := range r.serverAddresses() {
		args = append(args, "--server", address)
	}
	return r.commandAs(u, args...), os.WriteFile(file, []byte(token), 0o600)
}

func (r *run) useIntercept(ctx context.Context) error {
	u, err := r.addGuest()
	if err != nil {
		return err
	}
	port, flags := guestPort, []string{pick(r, "--via=relay", "--via=direct", "--via=auto")}
	if pick(r, true, false) {
		port, flags = filterPort, append(flags, "--header="+filterHeader+"="+u.name)
	}
	if err := r.startIntercept(ctx, u, r.newLocalPort(), port, flags...); err != nil {
		return err
	}
	return r.stopUser(u)
}

func (r *run) usePortForward(ctx context.Context) error {
	u, err := r.addGuest()
	if err != nil {
		return err
	}
	rt, err := r.startPortForward(u, pick(r, r.nodesIn(nodeUp)...), r.newLocalPort())
	if err != nil {
		return err
	}
	c, err := r.awaitStream(ctx, rt)
	if err != nil {
		return err
	}
	defer c.close()
	return r.stopUser(u)
}
