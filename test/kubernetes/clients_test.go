//go:build e2e

package kubernetes

import (
	_ "embed"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"trivet/test/kit/dockertest"
	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

// A networkMode is a way for the programs of a laptop to reach the cluster.
type networkMode struct {
	name string
	// start is like [user.startRun]. The script runs in the user's home directory, and has
	// this machine's programs.
	start func(t *testing.T, u *user, script string, flags ...string) (p *harness.Process, finish func(stdout string, stderr ...string))
}

var networkModes = []networkMode{
	{"namespace", func(t *testing.T, u *user, script string, flags ...string) (*harness.Process, func(string, ...string)) {
		return u.startRun(t, true, script, flags...)
	}},
	{"connect --hosts", func(t *testing.T, u *user, script string, flags ...string) (*harness.Process, func(string, ...string)) {
		u.connectHosts(t, flags...)
		return u.startScript(t, false, script)
	}},
	{"--docker", startContainer},
}

// startContainer implements [networkMode.start] with an engine that has no route to the cluster.
func startContainer(t *testing.T, u *user, script string, flags ...string) (*harness.Process, func(string, ...string)) {
	engine := dockertest.Start(t, cluster.Dir)
	must(t, engine.Admit(unprivilegedID))
	args := slices.Concat([]string{"env"}, engine.Env, []string{"trivet", "run", "web"}, flags,
		[]string{"--docker", "--", "--user", fmt.Sprint(unprivilegedID), "--workdir", u.home})
	java, _ := filepath.Glob("/etc/java-*")
	for _, path := range append(java, "/etc/passwd", "/etc/postgresql-common", u.home, cluster.Sample()) {
		args = append(args, "--volume", path+":"+path+":ro")
	}
	return u.startScript(t, false, script, append(args, dockertest.RunArgs()...)...)
}

// connectHosts runs "trivet connect --hosts" until the test ends.
func (u *user) connectHosts(t *testing.T, flags ...string) {
	t.Helper()
	term, cmd := new(terminal), u.command(t, append([]string{"trivet", "connect", "--hosts", "web"}, flags...)...)
	cmd.Stdout = term
	term.Process = harness.Launch(t, cmd)
	term.await(t, "/etc/hosts has")
}

//go:embed testdata/clients/Clients.java
var javaClients []byte

// testClients calls a Service with ten common clients, of which seven ignore a proxy.
func (u *user) testClients(t *testing.T, mode networkMode) {
	must(t, os.WriteFile(filepath.Join(u.home, "Clients.java"), javaClients, 0o644))
	script, want := "java Clients.java", "Java URL: app\nJava HttpClient: app\nJava Socket: app"
	for _, client := range [][2]string{
		{"curl", "curl -fsS api"},
		{"Go net/http", cluster.Sample() + " -get http://api"},
		{"Go net.Dial", cluster.Sample() + " -dial -get http://api"},
		{"Python urllib", `python3 -c 'import urllib.request as r; print(r.urlopen("http://api").read().decode())'`},
		{"Node fetch", `node -e 'fetch("http://api").then(r => r.text()).then(console.log)'`},
		{"Node http", `node -e 'http.get("http://api", r => r.pipe(process.stdout))'`},
		{"psql", `until pg_isready -qh postgres; do sleep 0.1; done; psql -tA -h postgres -U shop postgres -c "SELECT 'app'"`},
	} {
		script += fmt.Sprintf("\necho %s: $(%s)", client[0], client[1])
		want += "\n" + client[0] + ": app"
	}
	_, finish := mode.start(t, u, script)
	finish(want)
}

// testTransaction kills the server that relays an open transaction.
func (u *user) testTransaction(t *testing.T, mode networkMode) {
	resume := filepath.Join(u.home, "resume")
	defer os.Remove(resume)
	p, finish := mode.start(t, u, `until pg_isready -qh postgres; do sleep 0.1; done
		url=postgres://shop@postgres/postgres
		psql -qtA -v ON_ERROR_STOP=1 $url -c BEGIN -c 'CREATE TABLE orders AS SELECT 42' \
			-c '\! echo in transaction >&2; until [ -e resume ]; do sleep 0.1; done' -c 'INSERT INTO orders VALUES (43)' -c COMMIT
		psql -qtA $url -c 'TABLE orders' -c 'DROP TABLE orders'`, "--via", "relay")
	wait.For(t, timeout, "the transaction is open", func() error {
		if !strings.Contains(p.Stderr(), "in transaction") {
			return fmt.Errorf("output so far: %s", p.Stderr())
		}
		return nil
	})
	pid, err := cluster.ServerPID(t.Context(), findRelay(t))
	must(t, err)
	must(t, syscall.Kill(pid, syscall.SIGKILL))
	must(t, os.WriteFile(resume, nil, 0o644))
	finish("42\n43")
	awaitTrivet(t)
}

// namesManifest has a StatefulSet whose headless Service declares no port.
const namesManifest = `
---
apiVersion: v1
kind: Service
metadata: {name: kv}
spec: {clusterIP: None, selector: {app: kv}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: kv}
spec:
  serviceName: kv
  replicas: 2
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: kv}}
  template:
    metadata: {labels: {app: kv}}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: app
        image: $IMAGE
        command: [sample, -name, $(POD)]
        env: [{name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
        ports: [{containerPort: 8080}]
`

// testHosts covers what the hosts mode of "trivet run" does only on Kubernetes.
func (u *user) testHosts(t *testing.T, ns, foreign namespace) {
	p, finish := u.startRun(t, false, fmt.Sprintf(`await() { until curl -fs "$@"; do sleep 0.2; done; echo; }
		await api.%s.svc.%s
		await kv-0.kv:8080
		await kv-1.kv.%[1]s.svc:8080
		await kv:8080 | cut -c -3
		psql -tA "$DATABASE_URL" -c 'SELECT 1' -h $POSTGRES_SERVICE_HOST
		await -k -o /dev/null -w %%{http_code} --no-fail https://$KUBERNETES_SERVICE_HOST/livez/none | cut -c 1
		grep -c %[3]s /etc/hosts || true
		echo waiting >&2
		await alias
		await api:81`, ns.name, cluster.Domain, foreign.name))
	wait.For(t, timeout, "the script waits", func() error {
		if !strings.Contains(p.Stderr(), "waiting") {
			return fmt.Errorf("output so far: %s", p.Stderr())
		}
		return nil
	})
	ns.kubectl(t, "patch", "service", "api", "--type=json", "-p",
		`[{"op": "add", "path": "/spec/ports/-", "value": {"name": "new", "port": 81, "targetPort": 8080}}]`)
	ns.apply(t, fmt.Sprintf("---\n{apiVersion: v1, kind: Service, metadata: {name: alias}, "+
		"spec: {type: ExternalName, externalName: api.%s.svc.%s, ports: [{port: 80}]}}", ns.name, cluster.Domain))
	finish("app\nkv-0\nkv-1\nkv-\n1\n4\n0\napp\napp", "using the hosts file", "/dev/net/tun", "volumes need --mount")
}
