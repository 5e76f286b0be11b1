//go:build e2e

package kubernetes

import (
	"bytes"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"trivet/test/kit/harness"
	"trivet/test/kit/kubetest"
	"trivet/test/kit/needs"
	"trivet/test/kit/nonroot"
	"trivet/test/kit/wait"
)

// postgresManifest runs this machine's PostgreSQL, whose programs are in the directory %s.
const postgresManifest = `
---
apiVersion: v1
kind: Service
metadata: {name: postgres}
spec: {selector: {app: postgres}, ports: [{port: 5432}]}
---
apiVersion: v1
kind: Pod
metadata: {name: postgres, labels: {app: postgres}}
spec:
  terminationGracePeriodSeconds: 0
  securityContext: {runAsUser: 65534}
  volumes:
  - {name: usr, hostPath: {path: /usr}}
  - {name: lib, hostPath: {path: /usr/lib}}
  - {name: passwd, hostPath: {path: /etc/passwd}}
  - {name: data, emptyDir: {medium: Memory}}
  containers:
  - name: postgres
    image: $IMAGE
    command: [/bin/sh, -c, 'cd %s && ./initdb -N -A trust -U shop /data/db && ` +
	`echo host all all all trust >>/data/db/pg_hba.conf && exec ./postgres -D /data/db -h "*" -k /data']
    readinessProbe: {tcpSocket: {port: 5432}, periodSeconds: 1}
    volumeMounts:
    - {name: usr, mountPath: /usr, readOnly: true}
    - {name: lib, mountPath: /lib, readOnly: true}
    - {name: passwd, mountPath: /etc/passwd, readOnly: true}
    - {name: data, mountPath: /data}
`

const runPodSpec = `volumes: [{name: key, secret: {secretName: key}}],
containers: [{name: app, image: $IMAGE, command: [sample], volumeMounts: [{name: key, mountPath: /etc/shop}],
  env: [{name: DATABASE_URL, value: "postgres://shop@postgres/postgres"}]}]`

// startRun starts "trivet run" with a shell script, for web unless flags starts with a workload.
// finish checks its output.
func (u *user) startRun(t *testing.T, tun bool, script string, flags ...string) (p *harness.Process, finish func(stdout string, stderr ...string)) {
	if len(flags) == 0 || strings.HasPrefix(flags[0], "-") {
		flags = append([]string{"web"}, flags...)
	}
	return u.startScript(t, tun, script, slices.Concat([]string{"trivet", "run"}, flags, []string{"--"})...)
}

// startScript is like startRun for a shell whose command line follows prefix.
func (u *user) startScript(t *testing.T, tun bool, script string, prefix ...string) (p *harness.Process, finish func(stdout string, stderr ...string)) {
	var out bytes.Buffer
	cmd := u.command(t, append(prefix, "sh", "-ec", script)...)
	cmd.Args, cmd.Stdout = slices.Insert(cmd.Args, slices.Index(cmd.Args, "setpriv"), nonroot.WithTUN(tun)...), &out
	p = harness.Launch(t, cmd)
	return p, func(stdout string, stderr ...string) {
		t.Helper()
		code, err := p.Wait(harness.Deadline(t, timeout))
		must(t, err)
		if code != 0 || strings.TrimSpace(out.String()) != stdout ||
			slices.ContainsFunc(stderr, func(s string) bool { return !strings.Contains(p.Stderr(), s) }) {
			t.Errorf("%s: exit %d, output %q; want 0, %q and the warnings %q\n%s", script, code, &out, stdout, stderr, p.Stderr())
		}
	}
}

// TestRun is not parallel because it kills a server.
func TestRun(t *testing.T) {
	needs.Programs(t, "sudo", "java", "node")
	ns, foreign := newNamespace(t), newNamespace(t)
	dirs, _ := filepath.Glob("/usr/lib/postgresql/*/bin")
	if len(dirs) == 0 {
		t.Skip("PostgreSQL is not installed")
	}
	ns.kubectl(t, "create", "secret", "generic", "key", "--from-literal=key=s3cret")
	ns.apply(t, deployment("web", 1, runPodSpec)+fmt.Sprintf(postgresManifest, dirs[0])+namesManifest)
	u, foreignURL, url := ns.newDeveloper(t, "alice"), foreign.deploySample(t, "api", 1), "http://"+ns.serviceAddress(t, "web", 80)
	ns.deploySample(t, "api", 1)
	ns.kubectl(t, "wait", "--for=condition=Ready", "pods", "--all", "--timeout", timeout.String())

	for _, tc := range []struct{ name, script, want, warning string }{
		{"curl", fmt.Sprintf("id -u; curl -fsS api api.%s api.%[1]s.svc.%s", ns.name, cluster.Domain), "65534\nappappapp", ""},
		{"static Go", cluster.Sample() + " -get http://api", "app", ""},
		{"Python", `python3 -c 'import urllib.request as r; print(r.urlopen("http://api").read().decode())'`, "app", ""},
		{"Secret", "cat /etc/shop/key", "s3cret", ""},
		{"API server", `curl -ksS https://kubernetes.default.svc/livez/ping ` +
			`-H "Authorization: Bearer $(cat /var/run/secrets/kubernetes.io/serviceaccount/token)" -o /dev/null`, "", ""},
		{"foreign name", "curl -s api." + foreign.name + " || echo $?", "6", "try api." + foreign.name + ".svc"},
		{"foreign Service", "curl -s api." + foreign.name + ".svc || echo $?", "6", "--clusterrole trivet-connect"},
		{"foreign address", "curl -s " + foreignURL + " || echo $?", "7", "are not allowed"},
		{"foreign reverse name", "getent hosts " + strings.TrimSuffix(strings.TrimPrefix(foreignURL, "http://"), ":80") + " || echo $?", "2", ""},
	} {
		t.Run(tc.name, func(t *testing.T) {
			_, finish := u.startRun(t, true, tc.script)
			finish(tc.want, tc.warning)
		})
	}
	t.Run("proxy", func(t *testing.T) {
		_, finish := u.startRun(t, false, "curl -fsS api; "+cluster.Sample()+" -get http://api", "--network", "proxy")
		finish("appapp", "only programs that honor http_proxy")
	})
	run(t, kubetest.Laptop, "sh", "-ec", nonroot.AllowSudo(unprivilegedID, cluster.Binary()))
	t.Run("hosts without TUN", func(t *testing.T) { u.testHosts(t, ns, foreign) })
	t.Run("inbound on port 80", func(t *testing.T) {
		p, _ := u.startRun(t, true, cluster.Sample()+" -name laptop -listen :80", "-p", "80", "--all")
		awaitBody(t, url, "laptop")
		must(t, p.Signal(syscall.SIGTERM))
		awaitBody(t, url, "app")
	})
	for _, mode := range networkModes {
		t.Run(mode.name, func(t *testing.T) {
			t.Run("ten clients", func(t *testing.T) { u.testClients(t, mode) })
			t.Run("transaction survives the relay", func(t *testing.T) { u.testTransaction(t, mode) })
		})
	}
}

// findRelay returns a server that relays the only carrier. There are two if the client has
// chosen a server that has just restarted, which passes it on to one that the node has reached.
func findRelay(t *testing.T) string {
	var relays []string
	wait.For(t, timeout, "a server relays", func() error {
		relays = nil
		for _, pod := range (namespace{kubetest.Namespace}).pods(t, "app.kubernetes.io/component=server") {
			metrics, err := get(t.Context(), caller(), "http://"+pod.Status.PodIP+":7401/metrics")
			if err == nil && !strings.Contains(metrics, "\ntrivet_relay_streams 0\n") {
				relays = append(relays, pod.Name)
			}
		}
		if len(relays) != 1 && len(relays) != 2 {
			return fmt.Errorf("relays: %v", relays)
		}
		return nil
	})
	return relays[0]
}
