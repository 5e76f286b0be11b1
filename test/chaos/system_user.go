//go:build linux

package chaos

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"trivet/client"
	"trivet/dev/launch"
	"trivet/internal/auth/provision"
	"trivet/test/kit/logtest"
	"trivet/test/kit/netsim"
)

// A user is an identity with a CLI context and at most one long-running command.
type user struct {
	name        string
	host        *netsim.Host
	credentials string
	// flags are added to each command.
	flags   []string
	process *launch.Process
	log     *logtest.Log
	events  eventTimes
	// port is the intercepted port, or 0. stopEcho ends the intercept's local process.
	port     int
	stopEcho context.CancelFunc
	asleep   bool
}

// eventTimes is an io.Writer that notes when each kind of JSON event was last printed.
type eventTimes struct {
	mu      sync.Mutex
	partial []byte               // guarded by mu
	times   map[string]time.Time // guarded by mu
}

func (e *eventTimes) Write(p []byte) (int, error) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.times == nil {
		e.times = map[string]time.Time{}
	}
	lines := bytes.Split(append(e.partial, p...), []byte("\n"))
	for _, line := range lines[:len(lines)-1] {
		var event struct{ Event string }
		if json.Unmarshal(line, &event) == nil {
			e.times[event.Event] = time.Now()
		}
	}
	e.partial = lines[len(lines)-1]
	return len(p), nil
}

func (e *eventTimes) latest(kind string) time.Time {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.times[kind]
}

func (r *run) addLaptop(name string) (*user, error) {
	host, err := r.addHost(name)
	if err != nil {
		return nil, err
	}
	return r.addIdentity(provision.ClientsDir, name, host)
}

func (r *run) addIdentity(roleDir, name string, host *netsim.Host) (*user, error) {
	credentials, err := r.cluster.Issue(roleDir, name)
	u := &user{name: name, host: host, credentials: credentials}
	return u, errors.Join(err, r.writeContext(u))
}

// addGuest returns a new user on the operator's host.
func (r *run) addGuest() (*user, error) {
	return r.addIdentity(provision.ClientsDir, r.newName("guest"), r.operator.host)
}

func (r *run) contextFile(name string) string { return r.cluster.Path("home", name, "context.yaml") }

// writeContext lists the current servers. The user must learn of later changes.
func (r *run) writeContext(u *user) error {
	file := client.NewFile(r.contextFile(u.name))
	file.Put(client.Context{Name: launch.ClusterName, Servers: r.serverAddresses(), Credentials: u.credentials, Namespace: namespace})
	return errors.Join(os.MkdirAll(r.cluster.Path("home", u.name), 0o700), file.Save())
}

// startCommand starts a command that must keep running until forgetUser.
func (r *run) startCommand(u *user, args ...string) error {
	p := r.newProcess(u.name, u.host, slices.Concat(args, u.flags, []string{"-o", "jsonl"})...)
	p.Env = append(p.Env, r.clientEnv...)
	p.Stdout, u.process, u.log = &u.events, p, logtest.Attach(p)
	r.users = append(r.users, u)
	r.onClose(func() error { return killIfRunning(p) })
	return p.Start()
}

// forgetUser removes the user's command and intercept from the model.
func (r *run) forgetUser(u *user) {
	r.users = slices.DeleteFunc(r.users, func(other *user) bool { return other == u })
}

// stopUser ends the user's command and local process.
func (r *run) stopUser(u *user) error {
	r.forgetUser(u)
	if u.stopEcho != nil {
		defer u.stopEcho()
	}
	return u.process.Stop()
}

// startIntercept returns once the intercept receives requests from all working nodes.
func (r *run) startIntercept(ctx context.Context, u *user, local, port int, flags ...string) error {
	u.port = port
	ctx, u.stopEcho = context.WithCancel(ctx)
	args := []string{"intercept", "web", "--name", u.name, "--project", "none", "-p", fmt.Sprint(local, ":", port)}
	if !slices.ContainsFunc(flags, func(flag string) bool { return strings.HasPrefix(flag, "--header") }) {
		args = append(args, "--all")
	}
	if err := errors.Join(r.startEcho(ctx, u.host, local, u.name), r.startCommand(u, append(args, flags...)...)); err != nil {
		return err
	}
	return r.await(ctx, CheckTraffic, func(ctx context.Context) error {
		for _, n := range r.nodesIn(nodeUp) {
			c, err := r.reachBackend(ctx, r.newInterceptRoute(u, n))
			if err != nil {
				return err
			}
			c.close()
		}
		return nil
	})
}

// reachBackend returns a working stream to the route's backend, but not to its fallback.
func (r *run) reachBackend(ctx context.Context, rt *route) (*echoConn, error) {
	c, err := rt.openStream(ctx)
	if err == nil {
		err = c.exchange(maxPayload)
		if err == nil && c.backend == rt.backend {
			return c, nil
		}
		c.close()
	}
	if errors.Is(err, errWrongData) {
		return nil, &Violation{CheckTraffic, fmt.Sprintf("%s: %v", rt.name, err)}
	}
	return nil, errors.Join(fmt.Errorf("%s: no connection reaches %s", rt.name, rt.backend), err)
}

func (r *run) awaitStream(ctx context.Context, rt *route) (c *echoConn, err error) {
	err = r.await(ctx, CheckTraffic, func(ctx context.Context) (err error) {
		c, err = r.reachBackend(ctx, rt)
		return err
	})
	return c, err
}

// startGuestIntercept intercepts port as a new user.
func (r *run) startGuestIntercept(ctx context.Context, port int, flags ...string) (*user, error) {
	u, err := r.addGuest()
	if err != nil {
		return nil, err
	}
	return u, r.startIntercept(ctx, u, r.newLocalPort(), port, flags...)
}

// newLocalPort returns an unused port of the operator's host.
func (r *run) newLocalPort() int {
	r.serials["port"]++
	return localPort + r.serials["port"]%localPort
}

func (r *run) startPortForward(u *user, n *node, local int, flags ...string) (*route, error) {
	rt := &route{
		name: "port forward to " + n.job.Name, backend: n.job.Name, node: n, user: u, outbound: true,
		dial: func(ctx context.Context) (net.Conn, error) {
			return launch.Dial(ctx, u.host.NS, fmt.Sprint("127.0.0.1:", local))
		},
	}
	return rt, r.startCommand(u, append([]string{"connect", n.job.Name, fmt.Sprint(local, ":", plainPort)}, flags...)...)
}

// output is the result of a CLI command.
type output struct {
	args           []string
	code           int // -1 if the command did not start or finish
	stdout, stderr string
}

func (o output) String() string {
	text := strings.Join(strings.Fields(o.stderr+o.stdout), " ")
	return fmt.Sprintf("trivet %s: exit %d: %.2000s", strings.Join(o.args, " "), o.code, text)
}

// decode parses the JSON output of a command, which must have succeeded.
func (o output) decode(v any) error {
	if o.code != 0 {
		return errors.New(o.String())
	}
	return o.parse(v)
}

// parse is like decode but accepts any exit code.
func (o output) parse(v any) error {
	if json.Unmarshal([]byte(o.stdout), v) != nil {
		return errors.New(o.String())
	}
	return nil
}

// runAs runs a CLI command to its end.
func (r *run) runAs(ctx context.Context, u *user, args ...string) output {
	ctx, cancel := context.WithTimeout(ctx, awaitTimeout)
	defer cancel()
	var stdout, stderr strings.Builder
	p := r.newProcess(u.name, u.host, slices.Concat(args, u.flags)...)
	p.Stdout, p.Stderr = &stdout, &stderr
	if err := p.Start(); err != nil {
		return output{args: args, code: -1, stderr: err.Error()}
	}
	code, err := p.Wait(ctx)
	if err != nil {
		code, err = -1, errors.Join(err, p.Kill())
		fmt.Fprintln(&stderr, err)
	}
	return output{args, code, stdout.String(), stderr.String()}
}

// query runs a command as the operator, with JSON output.
func (r *run) query(ctx context.Context, args ...string) output {
	return r.runAs(ctx, r.operator, append(args, "-o", "json")...)
}

// command returns an action in which an operator's command must succeed at the first try.
func (r *run) command(args ...string) action { return r.commandAs(r.operator, args...) }

func (r *run) commandAs(u *user, args ...string) action {
	return func(ctx context.Context) error {
		r.logf("  trivet %s", strings.ReplaceAll(strings.Join(args, " "), r.Dir+"/", ""))
		if out := r.runAs(ctx, u, args...); out.code != 0 {
			return &Violation{CheckCommands, out.String()}
		}
		r.count(string(CheckCommands), 1)
		return nil
	}
}

func (r *run) createToken(ctx context.Context, role, name string) (string, error) {
	var created struct{ Token string }
	if err := r.query(ctx, "admin", "token", "create", "--role", role, "--name", name).decode(&created); err != nil {
		return "", &Violation{CheckCommands, err.Error()}
	}
	return created.Token, nil
}
