//go:build e2e

package kubernetes

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/pkg/sftp"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"trivet/proto/telepresence/agentsvc"
	"trivet/proto/telepresence/manager"
	"trivet/test/kit/harness"
	"trivet/test/kit/peersim"
	"trivet/test/kit/wait"
)

// hostilePod has a Secret, a part of it, a hostPath volume and an emptyDir full of traps.
const hostilePod = `volumes: [{name: db, secret: {secretName: db}}, {name: data, emptyDir: {}}, {name: host, hostPath: {path: /etc}}],
containers: [{name: app, image: $IMAGE, env: [{name: COLOR, value: deep blue}], ports: [{containerPort: 8080}],
  volumeMounts: [{name: db, mountPath: /etc/db}, {name: db, mountPath: /etc/one, subPath: password},
    {name: data, mountPath: /data}, {name: host, mountPath: /host}],
  command: [sh, -c, "cd /data; echo x >/private; busybox mkfifo fifo; busybox ln -s /private /proc/1/environ /dev/zero .;
    busybox ln -s loop loop; busybox ln -sn . self; printf x >>starts; trap exit TERM; sample & wait"]}]`

func TestEnvironmentAndFiles(t *testing.T) {
	t.Parallel()
	ns := newNamespace(t)
	setSecret := func(data string) {
		ns.apply(t, "---\n{apiVersion: v1, kind: Secret, metadata: {name: db}, data: {"+data+"}}")
	}
	setSecret("password: b25l, old: b25l") // "one"
	ns.setVerbs(t, "steal, env, files")
	ns.apply(t, deployment("web", 1, hostilePod))
	alice := newUser(t, "alice@"+ns.name, ns.name)
	ns.kubectl(t, "create", "rolebinding", "alice", "--role=dev", "--user", alice.name)
	awaitBody(t, "http://"+ns.serviceAddress(t, "web", 80), "app")
	// An empty want stands for a missing file.
	awaitFile := func(name, want string) {
		t.Helper()
		wait.For(t, timeout, name+" is up to date", func() error {
			if got, err := os.ReadFile(filepath.Join(alice.home, name)); string(got) != want {
				return errors.Join(fmt.Errorf("got %q, want %q", got, want), err)
			}
			return nil
		})
	}
	runOnce := func(script string) harness.Result {
		t.Helper()
		return alice.trivet(t, "intercept", "web", "--name", "once", "--all", "-p", laptopPort(), "--mount", "once", "--", "sh", "-c", script)
	}

	r := runOnce("cd $TRIVET_ROOT; find * ! -type d | sort | sed s,var/run/secrets/kubernetes.io/serviceaccount/,,")
	warnings := []string{"/host: it is a hostPath", "/data/environ, /data/fifo, /data/loop, /data/private, /data/self, /data/zero"}
	if r.Code != 0 || slices.ContainsFunc(warnings, func(w string) bool { return !strings.Contains(r.Err, w) }) {
		t.Errorf("exit %d, want 0 and the warnings %q:\n%s", r.Code, warnings, r.Err)
	}
	got := strings.Join(strings.Fields(r.Out), " ")
	if want := "data/starts etc/db/old etc/db/password etc/one ca.crt namespace token"; got != want {
		t.Errorf("copied %q, want %q", got, want)
	}
	awaitFile("once/etc/db/password", "")

	i := alice.intercept(t, "web", "web", "-p", laptopPort(), "--mount", "m", "--container=app", "--env-file=env", "--env=*-,COLOR")
	awaitFile("env", fmt.Sprintf("COLOR='deep blue'\nTELEPRESENCE_ROOT=%[1]s/m\nTRIVET_ROOT=%[1]s/m\n", alice.home))
	awaitFile("m/etc/db/old", "one")
	setSecret("password: dHdv") // "two"
	// The restart also makes the kubelet update the Secret.
	ns.kubectl(t, "exec", "deploy/web", "--", "sh", "-c", "(sleep 1; kill 1) >/dev/null 2>&1 &")
	awaitFile("m/data/starts", "xx")
	awaitFile("m/etc/db/password", "two")
	awaitFile("m/etc/db/old", "")
	ns.kubectl(t, "delete", "pod", "-l", "app=web", "--wait=false")
	awaitFile("m/data/starts", "x")
	awaitFile("m/etc/one", "two")

	ns.setVerbs(t, "steal, env")
	awaitFile("m/etc/db/password", "")
	i.Interrupt(t)
	// The node refuses from now on. The hint comes from a server, each of which caches grants.
	wait.Until(t, "the warning names the missing verb", func() bool {
		r := runOnce("ls $TRIVET_ROOT; echo $COLOR")
		if got := strings.TrimSpace(r.Out); r.Code != 0 || got != "deep blue" {
			t.Fatalf("without the verb files: exit %d, output %q\n%s", r.Code, got, r.Err)
		}
		return strings.Contains(r.Err, "verbs: [files]")
	})
	if audit := auditLog(t); !regexp.MustCompile(`workload.files.*` + ns.name).MatchString(audit) {
		t.Errorf("the audit log lacks the access:\n%s", audit)
	}
}

// A tunnelConn is a byte stream over an upstream tunnel.
type tunnelConn struct {
	*peersim.Tunnel
	unread []byte
}

func (c *tunnelConn) Read(p []byte) (n int, err error) {
	if len(c.unread) == 0 {
		c.unread, err = c.RecvData()
	}
	n = copy(p, c.unread)
	c.unread = c.unread[n:]
	return n, err
}

// Write leaves the end of the stream to Read, which has its cause.
func (c *tunnelConn) Write(p []byte) (int, error) {
	if _, err := c.Tunnel.Write(p); err != nil && !errors.Is(err, io.EOF) {
		return 0, err
	}
	return len(p), nil
}

func (c *tunnelConn) Close() error {
	c.Tunnel.Close()
	return nil
}

// testUpstreamMounts reads a volume as sshfs does, through the manager and through the agent.
func testUpstreamMounts(ctx context.Context, t *testing.T, ns namespace, upstream upstreamUser, spec *manager.InterceptSpec) {
	ns.setVerbs(t, "steal, env, files")
	ns.kubectl(t, "create", "serviceaccount", "mounter")
	ns.kubectl(t, "create", "rolebinding", "mounter", "--role=dev", "--serviceaccount=upstream:mounter")
	ctx = metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+ns.kubectl(t, "create", "token", "mounter"))
	c := connectUpstream(ctx, t, upstream.config())
	agent, err := c.Ingest(ctx, spec.GetAgent())
	must(t, err)
	info, err := c.Intercept(ctx, proto.CloneOf(spec))
	must(t, errors.Join(err, c.Remove(ctx, spec.GetName())))
	const point, secrets = "/tel_app_exports/app", "/var/run/secrets/kubernetes.io"
	for _, got := range []*manager.AgentInfo_ContainerInfo{
		agent.GetContainers()["app"], {MountPoint: info.GetMountPoint(), Mounts: info.GetMounts(), Environment: info.GetEnvironment()},
	} {
		if got.GetMountPoint() != point || got.GetMounts()[secrets] != 1 ||
			got.GetEnvironment()["TELEPRESENCE_MOUNTS"] != secrets || info.GetSftpPort() != agent.GetSftpPort() {
			t.Errorf("mounts = %v at port %d", got, info.GetSftpPort())
		}
	}
	to := netip.AddrPortFrom(netip.MustParseAddr(agent.GetPodIp()), uint16(agent.GetSftpPort()))
	_, err = get(ctx, caller(), "http://"+to.String())
	wantUpstreamError(t, err, "connection refused")

	m, session, err := c.Manager()
	must(t, err)
	cc, closeAgent, err := upstream.forward(ns.name, agent.GetPodName(), agent.GetApiPort())(ctx)
	must(t, err)
	defer closeAgent()
	mount := func(via peersim.Tunneler) (*sftp.Client, error) {
		conn := peersim.Conn{Protocol: peersim.TCP, From: netip.MustParseAddrPort("10.201.0.2:" + laptopPort()), To: to}
		tunnel, err := peersim.OpenTunnel(ctx, via, peersim.Info{ConnID: conn.ID(), Session: session.GetSessionId(), DialTimeout: timeout}, "")
		if err != nil {
			return nil, err
		}
		rw := &tunnelConn{Tunnel: tunnel}
		return sftp.NewClientPipe(rw, rw)
	}
	mounted := map[peersim.Tunneler]*sftp.Client{}
	for _, via := range []peersim.Tunneler{m, agentsvc.NewAgentClient(cc)} {
		mounted[via], err = mount(via)
		must(t, err)
		f, err := mounted[via].Open(point + secrets + "/serviceaccount/namespace")
		must(t, err)
		if got, err := io.ReadAll(f); string(got) != ns.name {
			t.Errorf("read through %T = %q, %v", via, got, err)
		}
	}

	ns.setVerbs(t, "steal, env, connect")
	for via, files := range mounted {
		_ = files.Wait()
		_, err := mount(via)
		wantUpstreamError(t, err, "dial rejected")
	}
	info, err = c.Intercept(ctx, spec)
	must(t, errors.Join(err, c.Remove(ctx, spec.GetName())))
	if info.GetSftpPort() != 0 || !strings.Contains(info.GetMessage(), "verbs: [files]") {
		t.Errorf("intercept without the verb files = %v", info)
	}
}

// setVerbs defines the Role dev.
func (ns namespace) setVerbs(t *testing.T, verbs string) {
	t.Helper()
	ns.apply(t, "---\n{apiVersion: rbac.authorization.k8s.io/v1, kind: Role, metadata: {name: dev}, "+
		"rules: [{apiGroups: [trivet.dev], resources: [workloads], verbs: ["+verbs+"]}]}")
}
