//go:build e2e

package compose

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/metadata"

	"trivet/client"
	"trivet/cluster/consensus/engine"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

const (
	project    = "trivet"
	shopURL    = "http://127.0.0.1:7480"
	consoleURL = "http://127.0.0.1:7500"
	// waitTimeout limits each wait for the cluster to converge.
	waitTimeout = 3 * time.Minute
	// rpcTimeout limits one request.
	rpcTimeout = 5 * time.Second
)

var serverAddrs = []string{"127.0.0.1:7421", "127.0.0.1:7422", "127.0.0.1:7423"}

// stack is a running instance of docker-compose.yml.
type stack struct {
	*docker
	command []string
	// ops are pinned to one server each; all fails over.
	ops []operatorsvc.OperatorClient
	all operatorsvc.OperatorClient
}

// startStack runs "docker compose up", which builds the image, and waits for its last line.
func startStack(t *testing.T) *stack {
	t.Helper()
	c := &stack{docker: startDocker(t)}
	c.command = append(c.findCompose(), "-p", project)
	c.env = append(c.env, "GO_IMAGE="+goImage)
	t.Cleanup(c.tearDown)
	c.runCompose("up", "-d")
	cli := c.containerID("cli")
	c.run("docker", "cp", cli+":/licenses/THIRD_PARTY_NOTICES", t.TempDir()) // fails if the image lacks the file
	wait.For(t, waitTimeout, "the log says what to try", func() error {
		if log := c.run("docker", "logs", cli); !strings.Contains(log, "docker compose exec cli trivet") {
			return fmt.Errorf("the log is %q", log)
		}
		return nil
	})
	c.connect()
	return c
}

// tearDown removes the project and checks for leftovers.
func (c *stack) tearDown() {
	if c.t.Failed() {
		out, err := c.tryCompose("logs", "--no-color", "--tail", "30")
		c.t.Log(out, err)
		// A container that Docker failed to restart logs nothing; only its state has the reason.
		ids, _ := c.tryCompose("ps", "-aq")
		inspect := []string{"inspect", "--format", "{{.Name}} {{.State.Status}} {{.State.ExitCode}} {{.State.Error}}"}
		c.t.Log(c.try("docker", append(inspect, strings.Fields(ids)...)...))
	}
	if _, err := c.tryCompose("down", "-v", "--timeout", "1"); err != nil {
		c.t.Error(err)
	}
	for _, list := range [][]string{{"ps", "-a"}, {"volume", "ls"}, {"network", "ls"}} {
		args := append(list, "--quiet", "--filter", "label=com.docker.compose.project="+project)
		if left, err := c.try("docker", args...); err != nil || left != "" {
			c.t.Errorf("docker %s, after down: %q, %v", strings.Join(list, " "), left, err)
		}
	}
}

// tryCompose runs a Compose subcommand.
func (c *stack) tryCompose(args ...string) (string, error) {
	line := slices.Concat(c.command, args)
	return c.try(line[0], line[1:]...)
}

// runCompose is like tryCompose but fails the test on error.
func (c *stack) runCompose(args ...string) string {
	c.t.Helper()
	return c.run(c.command[0], slices.Concat(c.command[1:], args)...)
}

// tryTrivet runs trivet in the service cli, with the space-separated words and then more.
func (c *stack) tryTrivet(words string, more ...string) (string, error) {
	return c.tryCompose(append(strings.Fields("exec -T cli trivet "+words), more...)...)
}

// trivet is like tryTrivet but fails the test on error.
func (c *stack) trivet(words string) string {
	c.t.Helper()
	out, err := c.tryTrivet(words)
	if err != nil {
		c.t.Fatal(err)
	}
	return out
}

// containerID returns the ID of a service's container.
func (c *stack) containerID(service string) string {
	c.t.Helper()
	return c.run("docker", "ps", "-aq", "--filter", "label=com.docker.compose.project="+project,
		"--filter", "label=com.docker.compose.service="+service)
}

// connect dials the servers as the operator.
func (c *stack) connect() {
	c.t.Helper()
	credentials := filepath.Join(c.t.TempDir(), "operator")
	c.run("docker", "cp", c.containerID("pki")+":/pki/operators/operator", credentials)
	dial := func(addresses ...string) operatorsvc.OperatorClient {
		x := client.Context{Name: "operator", Servers: addresses, Pinned: true, Credentials: credentials}
		var pool *client.Pool
		wait.For(c.t, waitTimeout, "connect to "+strings.Join(addresses, ", "), func() (err error) {
			pool, err = client.Dial(harness.Deadline(c.t, rpcTimeout), x, client.Options{Dialer: client.DialerFunc(c.dial)})
			return err
		})
		c.t.Cleanup(pool.Close)
		return operatorsvc.NewOperatorClient(pool)
	}
	for _, address := range serverAddrs {
		c.ops = append(c.ops, dial(address))
	}
	c.all = dial(serverAddrs...)
	c.awaitReady("at startup")
}

// awaitReady waits until every server reports ready.
func (c *stack) awaitReady(when string) {
	c.t.Helper()
	wait.For(c.t, waitTimeout, "all servers are ready "+when, func() error {
		for i, op := range c.ops {
			st, err := op.Status(harness.Deadline(c.t, rpcTimeout), &operatorv1.StatusRequest{})
			if err != nil {
				return err
			}
			if !st.GetReady() {
				return fmt.Errorf("server-%d is not ready", i+1)
			}
		}
		return nil
	})
}

// awaitConsistent waits until all servers have the same state digest.
func (c *stack) awaitConsistent() {
	c.t.Helper()
	wait.For(c.t, waitTimeout, "state digests match", func() error {
		var first *operatorv1.DigestResponse
		for i, op := range c.ops {
			ctx := metadata.AppendToOutgoingContext(harness.Deadline(c.t, rpcTimeout), engine.MetaRevision, engine.FormatRevision(first.GetRevision()))
			d, err := op.Digest(ctx, &operatorv1.DigestRequest{})
			if err != nil {
				return err
			}
			if first != nil && (d.GetRevision() != first.GetRevision() || string(d.GetDigest()) != string(first.GetDigest())) {
				return fmt.Errorf("server-%d: revision %d, digest %x; server-1: %d, %x",
					i+1, d.GetRevision(), d.GetDigest(), first.GetRevision(), first.GetDigest())
			}
			first = d
		}
		return nil
	})
}

// awaitLeader waits for a leader that is not other and returns its name.
func (c *stack) awaitLeader(other string) string {
	c.t.Helper()
	var leader string
	wait.For(c.t, waitTimeout, "a server other than "+other+" leads", func() error {
		st, err := c.all.Status(harness.Deadline(c.t, rpcTimeout), &operatorv1.StatusRequest{})
		if err != nil {
			return err
		}
		if leader = st.GetLeader(); leader == "" || leader == other {
			return fmt.Errorf("leader is %q", leader)
		}
		return nil
	})
	return leader
}

// listSessions returns the kind and ID of every session, sorted.
func (c *stack) listSessions() []string {
	c.t.Helper()
	r, err := c.all.ListSessions(harness.Deadline(c.t, waitTimeout), &operatorv1.ListSessionsRequest{})
	if err != nil {
		c.t.Fatal(err)
	}
	var out []string
	for _, s := range r.GetSessions() {
		out = append(out, s.GetKind()+" "+s.GetId())
	}
	slices.Sort(out)
	return out
}
