//go:build linux

package chaos

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"time"

	"google.golang.org/grpc"

	"trivet/cluster"
	"trivet/dev/launch"
	"trivet/internal/auth/provision"
	"trivet/internal/config"
	"trivet/internal/timing/retry"
	"trivet/test/kit/netsim"
)

// Strike fails servers and commands in the middle of operations. Each of its faults only prepares an operation.
var Strike = &Suite{
	// Slow and quick operations alternate, so that a short run takes a similar time from any seed.
	faults: []faultKind{
		{name: "snapshot", run: (*run).prepareSnapshot, rootless: true},
		{name: "restore", run: (*run).prepareRestore, rootless: true},
		{name: "recover", run: (*run).prepareRecovery, rootless: true},
		{name: "transfer", run: (*run).prepareTransfer, rootless: true},
		{name: "join", run: (*run).prepareAddition, rootless: true},
		{name: "backup", run: (*run).prepareBackup, rootless: true},
		{name: "restore-new", run: (*run).prepareRestoreNew, rootless: true},
		{name: "rotate", run: (*run).prepareRotation, rootless: true},
		{name: "replace", run: (*run).prepareReplacement, rootless: true},
		{name: "upload", run: (*run).prepareUpload, rootless: true},
		{name: "recover-start", run: (*run).prepareRecoveredStart, rootless: true},
		{name: "retire", run: (*run).prepareRetirement, rootless: true},
	},
	required: []string{string(CheckWrites), string(CheckTraffic), string(CheckDoctor)},
	// Large packets save CPU time. A short queue keeps heartbeats from waiting behind a transfer.
	network: netsim.Options{MTU: 9000, Queue: 256 << 10},
	server: cluster.ConfigFile{
		Modules:  cluster.ModulesConfig{AllowUnsigned: true},
		Snapshot: cluster.SnapshotConfig{Threshold: 80, Interval: config.Duration(250 * time.Millisecond), TrailingLogs: 16},
	},
	poll:    retry.Backoff{Min: 20 * time.Millisecond, Max: 250 * time.Millisecond},
	timeout: strikeTimeout,
	start:   (*run).startStriking,
}

const (
	// strikeTimeout bounds each wait after a strike.
	strikeTimeout = 40 * time.Second
	// The state has ballastKeys values of ballastBytes, which do not compress.
	ballastKeys, ballastBytes = 4, 500 << 10
	// maxAttempts bounds how often one strike performs its operation. One attempt may only measure it, and others may end too early.
	maxAttempts = 4
)

// errStruck ends an operation at the moment of its strike.
var errStruck = errors.New("the moment of the strike has come")

// striking is the state of a cluster of [Strike].
type striking struct {
	campaign *campaign
	ledger   ledger
	// writers are the identities of the load. They and their connections are guarded by the run's mutex.
	writers     []*user
	writerConns map[*server][]*grpc.ClientConn
	// developer starts a new intercept in each check. The operator has one throughout.
	developer *user
	// desk is the host of the commands that are struck.
	desk     *netsim.Host
	cutHosts map[*netsim.Host]bool

	op            *operation
	struckCommand *pendingCommand
}

// A pendingCommand is a command that the run does not wait for.
type pendingCommand struct {
	*launch.Process
	stderr strings.Builder
}

func (c *pendingCommand) hasSucceeded() bool { return c.ExitState() != nil && c.ExitState().Success() }

func (r *run) startStriking(ctx context.Context) (err error) {
	r.cutHosts = map[*netsim.Host]bool{}
	office, officeErr := r.addHost("office")
	r.desk, err = r.addHost("desk")
	if err := errors.Join(officeErr, err); err != nil {
		return err
	}
	operator, operatorErr := r.addIdentity(provision.OperatorDir, "olga", office)
	developer, err := r.addIdentity(provision.ClientsDir, "developer", office)
	if err := errors.Join(operatorErr, err); err != nil {
		return err
	}
	r.operator, r.developer = operator, developer
	r.setWriters(operator)
	r.onClose(func() error {
		r.setWriters()
		return nil
	})
	grant := r.command("admin", "policy", "set", "users", "--identities", "spiffe://*/client/*,spiffe://*/operator/*",
		"--allow", "steal,connect,env,files")
	stay := func(ctx context.Context) error { return r.interceptAs(ctx, operator) }
	return sequence(ctx, r.awaitServers, grant, r.addNode, r.addBallast, r.awaitNodes, stay, r.startWrites)
}

func (r *run) addBallast(ctx context.Context) error {
	for range ballastKeys {
		call := put(r.newName("custom/ballast"), randomBytes(ballastBytes))
		stored := func(ctx context.Context) error { return r.callServer(ctx, r.servers[0], call) }
		if err := r.await(ctx, CheckCommands, stored); err != nil {
			return err
		}
	}
	return nil
}

// beginStrike makes the strike with the given seed the current one.
func (r *run) beginStrike(seed uint64) {
	r.result.Strikes = append(r.result.Strikes, StrikeResult{Seed: seed, Operation: r.campaign.kindOf(seed).name})
}

func (r *run) currentStrike() *StrikeResult { return &r.result.Strikes[len(r.result.Strikes)-1] }

// strikeInTurn makes the current strike, and then others of the campaign.
func (r *run) strikeInTurn(ctx context.Context) error {
	for {
		if err := r.strike(ctx); err != nil {
			return r.logDiagnosis(ctx, toViolation(err))
		}
		if len(r.result.Strikes) == strikesPerCluster {
			return nil
		}
		seed, ok := r.campaign.claim()
		if !ok {
			return nil
		}
		r.beginStrike(seed)
	}
}

// strike repeats the current strike's operation until the strike lands inside it.
func (r *run) strike(ctx context.Context) error {
	current := r.currentStrike()
	k := r.campaign.kindOf(current.Seed)
	r.result.Steps = append(r.result.Steps, Step{Number: int(current.Seed-r.campaign.Seed) + 1, Kind: k.name, Start: time.Now()})
	extent := r.campaign.extentOf(k.name)
	for range maxAttempts {
		r.logf("seed %d, %s", current.Seed, k.name)
		r.setWriters(r.operator)
		r.rnd = rand.New(rand.NewPCG(current.Seed, 0))
		if err := sequence(ctx, r.placeLeader, r.bind(k.run)); err != nil {
			return err
		}
		r.newStruckCommand()
		b, m := r.planBlow(), r.pickMoment(r.op, extent)
		var err error
		extent, err = r.performUntil(ctx, m, b)
		if err != nil {
			return err
		}
		if len(b.victims) > 0 {
			current.About = fmt.Sprintf("%s at %s", b, m)
			r.announce("seed %d, %s: %s", current.Seed, k.name, current.About)
			r.count(countInside, 1)
			return r.checkStruck(ctx, b)
		}
		r.logf("  not struck: bytes, packets and file changes were %v", extent)
		r.campaign.recordExtent(k.name, extent)
		if err := sequence(ctx, r.startOffline, r.checkCompleted, r.tidy); err != nil {
			return err
		}
	}
	return nil
}

// placeLeader often lets the server lead that the node or the user is connected to. They then see what only a leader knows.
func (r *run) placeLeader(ctx context.Context) error {
	busy := r.pickBusyServer(ctx)
	if err := r.awaitLeader(ctx); err != nil || r.leader == busy {
		return err
	}
	return sequence(ctx, r.eventually(CheckCommands, r.succeeds(r.operator, "admin", "server", "transfer", busy.Name)), r.awaitLeader)
}

// awaitLeader sets r.leader.
func (r *run) awaitLeader(ctx context.Context) (err error) {
	r.leader, err = r.findLeader(ctx)
	return err
}

// newStruckCommand prepares the operation's command, with the operator's context but on a host of its own.
func (r *run) newStruckCommand() {
	c := &pendingCommand{Process: r.newProcess(r.operator.name, r.desk, r.op.args...)}
	c.Stderr, r.struckCommand = &c.stderr, c
	r.onClose(func() error { return killIfRunning(c.Process) })
}

// performUntil performs the operation, and delivers the blow if the moment comes before its end.
func (r *run) performUntil(ctx context.Context, m moment, b *blow) (extent readings, err error) {
	struck, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	stop, err := r.startMeter(m, func() { cancel(errStruck) })
	if err != nil {
		return extent, err
	}
	defer func() { extent = stop() }()
	err = errors.Join(r.setLinks(), r.performOperation(struck))
	if !errors.Is(err, context.Canceled) || !errors.Is(context.Cause(struck), errStruck) {
		return extent, err
	}
	if b.selectVictims() {
		return extent, r.deliver(b)
	}
	// The offline command has just ended.
	return extent, r.performOperation(ctx)
}

// performOperation takes the steps of the operation that remain. It leaves the processes running when ctx ends.
func (r *run) performOperation(ctx context.Context) error {
	if err := sequence(ctx, r.startSubject, r.awaitCommand); err != nil {
		return err
	}
	if r.op.ended != nil {
		return r.await(ctx, CheckFault, r.op.ended)
	}
	if s := r.op.subject; s != nil {
		return r.await(ctx, CheckRecovery, func(ctx context.Context) error { return checkReady(ctx, s.Process) })
	}
	return nil
}

func (r *run) startSubject(ctx context.Context) error {
	s := r.op.subject
	if s == nil {
		return nil
	}
	if !s.Running() {
		if err := r.startServer(s); err != nil {
			return err
		}
	}
	return r.await(ctx, CheckProcesses, s.checkListening)
}

func (r *run) startOffline(context.Context) error {
	if r.op.offline == nil {
		return nil
	}
	return r.startServer(r.op.offline)
}

func (r *run) awaitCommand(ctx context.Context) error {
	c := r.struckCommand
	if r.op.args == nil {
		return nil
	}
	if c.PID() == 0 {
		r.logf("  trivet %s", strings.Join(r.op.args, " "))
		if err := c.Start(); err != nil {
			return err
		}
	}
	ctx, cancel := context.WithTimeout(ctx, strikeTimeout)
	defer cancel()
	code, err := c.Wait(ctx)
	if err == nil && code != 0 {
		return &Violation{CheckCommands, output{args: r.op.args, code: code, stderr: c.stderr.String()}.String()}
	}
	return err
}
