//go:build e2e

package compose

import (
	"fmt"
	"os"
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
	servers = 3
	// waitTimeout limits each wait for the cluster to converge.
	waitTimeout = time.Minute
	// rpcTimeout limits one request.
	rpcTimeout = 5 * time.Second
)

// stack is a running instance of docker-compose.yml.
type stack struct {
	*docker
	project string
	command []string
	dir     string
	// contexts is the path of a file with the operator and developer contexts.
	contexts string
	// sampleAddr is the sample's address on the host.
	sampleAddr string
	// ops are pinned to one server each; all fails over.
	ops [servers]operatorsvc.OperatorClient
	all operatorsvc.OperatorClient
}

// startStack builds the image and runs the project until the test ends.
func startStack(t *testing.T) *stack {
	t.Helper()
	c := &stack{docker: startDocker(t), project: fmt.Sprintf("trivet%d", os.Getpid()), dir: t.TempDir()}
	c.command = append(c.findCompose(), "-p", c.project)
	image := c.project + ":test"
	c.env = append(c.env, "TRIVET_IMAGE="+image, "COMPOSE="+strings.Join(c.command, " "))
	for _, name := range []string{"TRIVET_PORT_1", "TRIVET_PORT_2", "TRIVET_PORT_3", "TRIVET_SAMPLE_PORT", "TRIVET_PROXY_PORT"} {
		c.env = append(c.env, name+"="+c.freePort())
	}
	c.buildImage(image)
	t.Cleanup(func() { c.tearDown(image) })
	c.runCompose("up", "-d")
	c.connect()
	return c
}

// buildImage builds an image of the binary under test.
func (c *stack) buildImage(name string) {
	c.t.Helper()
	c.run("go", "run", "./cmd/trivet-image", "-binary", harness.Binary(c.t), "-tag", name)
}

// tearDown removes the project and checks for leftovers.
func (c *stack) tearDown(image string) {
	if c.t.Failed() {
		out, err := c.tryCompose("logs", "--no-color", "--tail", "30")
		c.t.Log(out, err)
		// A container that Docker failed to restart logs nothing; only its state has the reason.
		ids, _ := c.tryCompose("ps", "-aq")
		inspect := []string{"inspect", "--format", "{{.Name}} {{.State.Status}} {{.State.ExitCode}} {{.State.Error}}"}
		c.t.Log(c.try(commandTimeout, "docker", append(inspect, strings.Fields(ids)...)...))
	}
	if _, err := c.tryCompose("down", "-v"); err != nil {
		c.t.Error(err)
	}
	for _, list := range [][]string{{"ps", "-a"}, {"volume", "ls"}, {"network", "ls"}} {
		args := append(list, "--quiet", "--filter", "label=com.docker.compose.project="+c.project)
		if left, err := c.try(commandTimeout, "docker", args...); err != nil || left != "" {
			c.t.Errorf("docker %s, after down: %q, %v", strings.Join(list, " "), left, err)
		}
	}
	if _, err := c.try(commandTimeout, "docker", "rmi", "--force", image); err != nil {
		c.t.Error(err)
	}
}

// tryCompose runs a Compose subcommand.
func (c *stack) tryCompose(args ...string) (string, error) {
	line := slices.Concat(c.command, args)
	return c.try(commandTimeout, line[0], line[1:]...)
}

// runCompose is like tryCompose but fails the test on error.
func (c *stack) runCompose(args ...string) {
	c.t.Helper()
	if _, err := c.tryCompose(args...); err != nil {
		c.t.Fatal(err)
	}
}

// containerID returns the ID of a service's container.
func (c *stack) containerID(service string) string {
	c.t.Helper()
	return c.run("docker", "ps", "-aq", "--filter", "label=com.docker.compose.project="+c.project,
		"--filter", "label=com.docker.compose.service="+service)
}

// getenv returns a variable from the project's environment.
func (c *stack) getenv(name string) string {
	for _, pair := range c.env {
		if value, ok := strings.CutPrefix(pair, name+"="); ok {
			return value
		}
	}
	c.t.Fatalf("%s is not set", name)
	return ""
}

// connect runs deploy/context.sh, as a user would, and dials the servers.
func (c *stack) connect() {
	c.t.Helper()
	c.run("bash", "deploy/context.sh", c.dir)
	c.contexts = filepath.Join(c.dir, "context.yaml")
	file, err := client.LoadFile(c.contexts)
	if err != nil {
		c.t.Fatal(err)
	}
	operator, err := file.Get("operator")
	if err != nil {
		c.t.Fatal(err)
	}
	operator.Credentials = filepath.Join(c.dir, "operator")
	dial := func(addresses ...string) operatorsvc.OperatorClient {
		x := operator
		x.Servers, x.Pinned = addresses, true
		var pool *client.Pool
		wait.For(c.t, waitTimeout, "connect to "+strings.Join(addresses, ", "), func() (err error) {
			pool, err = client.Dial(harness.Deadline(c.t, rpcTimeout), x, client.Options{Dialer: client.DialerFunc(c.dial)})
			return err
		})
		c.t.Cleanup(pool.Close)
		return operatorsvc.NewOperatorClient(pool)
	}
	for i, address := range operator.Servers {
		c.ops[i] = dial(address)
	}
	c.all = dial(operator.Servers...)
	c.awaitReady("at startup")
	c.awaitNode()
}

// awaitNode waits for the node and sets sampleAddr for its steal backend.
func (c *stack) awaitNode() {
	c.t.Helper()
	wait.For(c.t, waitTimeout, "the node is connected", func() error {
		r, err := c.all.ListNodes(harness.Deadline(c.t, rpcTimeout), &operatorv1.ListNodesRequest{})
		if err != nil {
			return err
		}
		if len(r.GetNodes()) != 1 || !r.GetNodes()[0].GetConnected() {
			return fmt.Errorf("nodes: %v", r.GetNodes())
		}
		n := r.GetNodes()[0]
		port := c.getenv("TRIVET_SAMPLE_PORT")
		if n.GetStealBackend() != "sk_lookup" {
			port = c.getenv("TRIVET_PROXY_PORT")
		}
		c.sampleAddr = "127.0.0.1:" + port
		c.t.Logf("the node uses %s %s", n.GetStealBackend(), n.GetStealReason())
		return nil
	})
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
