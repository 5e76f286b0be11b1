//go:build linux

// Package demo implements "trivet demo". It tracks down the bug of the sample shop with the
// commands that a user would type, shows their output, and fails if that is not as told.
package demo

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"slices"
	"strings"

	"trivet/client"
	"trivet/dev/devenv"
	"trivet/dev/launch"
	"trivet/dev/sample"
	"trivet/internal/auth/provision"
	"trivet/internal/retry"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

type demo struct {
	*terminal
	// localAddr is where the user's copy of inventory listens.
	localAddr string
	program   *job
	// interceptJob sends the requests that carry key to that copy.
	interceptJob *job
	key          string
}

// Run runs the demo with its files in dir, and leaves no process behind. program is how the
// user calls this executable.
func Run(ctx context.Context, dir, program string, out io.Writer) error {
	ctx, t := newTerminal(ctx, out)
	d := &demo{terminal: t}
	err := d.tell(ctx, dir)
	if ctx.Err() != nil {
		err = context.Cause(ctx)
	}
	if err := errors.Join(err, t.close()); err != nil {
		return err
	}
	switch {
	case d.env.ModulesReason == "":
		t.printf("\nDemo passed.\n")
	case os.Geteuid() == 0:
		t.printf("\nDemo passed, without top and profile: %s\n", d.env.ModulesReason)
	default:
		t.printf("\nDemo passed, without top and profile. To see them: sudo %s demo, or docker compose up\n", program)
	}
	t.printf("To explore this cluster and its web console yourself: %s dev\n", program)
	return nil
}

func (d *demo) tell(ctx context.Context, dir string) (err error) {
	d.say("Start three servers, a node, and a shop with customers: frontend -> checkout -> inventory.")
	d.env, err = devenv.Start(ctx, devenv.Options{
		Dir: dir, Servers: 3, Nodes: 1, Shop: true, Modules: true, WorkloadsOnly: true, Operator: true,
		Progress: func(format string, args ...any) { d.printf(format+"\n", args...) },
	})
	if err != nil {
		return err
	}
	d.dir = dir
	for _, step := range []func(context.Context) error{d.find, d.catch, d.replay, d.intercept, d.killLeader, d.leave, d.verify} {
		if err := step(ctx); err != nil {
			return err
		}
	}
	return nil
}

func (d *demo) find(ctx context.Context) error {
	if d.env.ModulesReason != "" {
		d.say("Some orders fail. trivet top would trace them to inventory, but is skipped: %s.", d.env.ModulesReason)
		return d.runUntil(ctx, "list", `inventory .* 1/1`)
	}
	d.say("Some orders fail. Record requests with eBPF, without restarting anything, and find the cause.")
	if err := d.run(ctx, "module deploy "+devenv.SampleModule, ""); err != nil {
		return err
	}
	if err := d.runUntil(ctx, "top", `(?s)inventory fails POST /reserve .*in checkout, `); err != nil {
		return err
	}
	d.say("The errors start in inventory. And where does checkout spend its time?")
	return d.runUntil(ctx, "profile checkout --for 5s", `bestDiscount`)
}

func (d *demo) catch(ctx context.Context) error {
	d.say("Catch the next request that fails in inventory, as a file that you could attach to a ticket.")
	return d.run(ctx, "catch inventory --status 5xx --save bug.har", `(?s)quantity: +12.*Saved 1 request`)
}

// replay starts the user's copy without "trivet run", which would ask for an administrator's
// password on a machine that forbids user namespaces.
func (d *demo) replay(ctx context.Context) error {
	d.say("Start your own copy of inventory, where a debugger could be waiting, and replay the request to it.")
	addrs, err := launch.FreeAddrs(1)
	if err != nil {
		return err
	}
	d.localAddr = addrs[0]
	if err := d.startProgram(ctx, sample.Inventory); err != nil {
		return err
	}
	if err := d.runFailing(ctx, "replay bug.har --expect 2xx --to "+d.localAddr, `expected 2xx, now 500`); err != nil {
		return err
	}
	d.say("Your copy's output has the line with the bug: there is no box for a dozen.")
	return d.follow(d.program, `panic at inventory\.go:\d+: .*index out of range`)
}

func (d *demo) startProgram(ctx context.Context, name string) (err error) {
	d.program, err = d.start(ctx, "sample "+name+" --listen "+d.localAddr)
	if err != nil {
		return err
	}
	return d.follow(d.program, `inventory is listening`)
}

func (d *demo) verify(ctx context.Context) error {
	d.say("Fix the line, restart your copy, and replay the same file.")
	d.printf("$ kill -INT %d\n", d.program.pid)
	d.program.stop()
	if err := d.startProgram(ctx, sample.FixedInventory); err != nil {
		return err
	}
	if err := d.run(ctx, "replay bug.har --expect 2xx --to "+d.localAddr, `now 200`); err != nil {
		return err
	}
	d.say("Did the fix change another answer? Compare your copy with the cluster.")
	if err := d.run(ctx, "catch inventory --route /stock --status 2xx --count 5 --save good.har", `Saved 5 requests`); err != nil {
		return err
	}
	return d.run(ctx, "replay good.har --diff --to "+d.localAddr, `no difference in 5 requests`)
}

func (d *demo) intercept(ctx context.Context) (err error) {
	d.say("Give your copy live requests. It gets only those that carry your key.")
	_, port, _ := net.SplitHostPort(d.localAddr)
	d.interceptJob, err = d.start(ctx, "intercept inventory -p "+port)
	if err != nil {
		return err
	}
	if err := d.follow(d.interceptJob, `is active: .* key=([^\s)]+)`); err != nil {
		return err
	}
	d.key = d.submatch
	d.say("Order from frontend, two hops away, with and without the key.")
	return d.compareOrders(ctx)
}

func (d *demo) killLeader(ctx context.Context) error {
	i, err := d.findLeader(ctx)
	if err != nil {
		return err
	}
	leader := d.env.Servers[i]
	d.say("Kill trivet's leader, %s, and leave it dead. The intercept goes on.", leader.Name)
	d.printf("$ kill -9 %d\n", leader.PID())
	if err := leader.Kill(); err != nil {
		return err
	}
	if err := d.compareOrders(ctx); err != nil {
		return err
	}
	i, err = d.findLeader(ctx)
	if err == nil {
		d.say("%s is the leader now.", d.env.Servers[i].Name)
	}
	return err
}

// findLeader returns the index of the leader in d.env.Servers.
func (d *demo) findLeader(ctx context.Context) (int, error) {
	c := client.Context{Name: "dev", Servers: d.env.Addresses, Credentials: d.env.Path(provision.OperatorDir, devenv.UserName())}
	pool, err := client.Dial(ctx, c, client.Options{})
	if err != nil {
		return 0, err
	}
	defer pool.Close()
	for {
		status, err := operatorsvc.NewOperatorClient(pool).Status(ctx, new(operatorv1.StatusRequest))
		i := slices.IndexFunc(d.env.Servers, func(p *launch.Process) bool { return p.Name == status.GetLeader() })
		if i >= 0 || err != nil {
			return i, err
		}
		_ = retry.Sleep(ctx, attemptInterval) // for an election; the next call checks ctx
	}
}

func (d *demo) leave(ctx context.Context) error {
	d.say("End the intercept. The cluster serves your requests again.")
	d.printf("$ kill -INT %d\n", d.interceptJob.pid)
	d.interceptJob.stop()
	return d.order(ctx, d.key, inCluster)
}

// The copies of inventory.
const (
	inCluster = "the cluster"
	onLaptop  = "your copy"
)

func (d *demo) compareOrders(ctx context.Context) error {
	return errors.Join(d.order(ctx, d.key, onLaptop), d.order(ctx, "", inCluster))
}

// order sends an order to frontend, with key unless that is empty, and
// checks which copy of inventory packs it. The machine may not have curl.
func (d *demo) order(ctx context.Context, key, want string) error {
	label, header := "no key", http.Header{}
	if key != "" {
		label = "your key"
		header.Set("Baggage", "trivet="+key)
	}
	status, body, err := sample.Send(ctx, http.MethodPost, d.env.URLs[0]+"order", header, "item=tea&quantity=2")
	if err != nil {
		return err
	}
	body = strings.TrimSpace(body)
	packedLocally := strings.HasSuffix(body, d.localAddr)
	if status != http.StatusOK || packedLocally != (want == onLaptop) {
		return fmt.Errorf("the order with %s was not served by %s: status %d, %s", label, want, status, body)
	}
	d.printf("%s -> %s (%s)\n", label, body, want)
	return nil
}
