//go:build e2e

package kubernetes

import (
	"errors"
	"fmt"
	"regexp"
	"strings"
	"testing"

	certificatesv1 "k8s.io/api/certificates/v1"

	"trivet/internal/kube/kubeapi"
	"trivet/internal/output/render"
	"trivet/test/kit/harness"
	"trivet/test/kit/kubetest"
	"trivet/test/kit/wait"
)

// wantDenied runs a command that must be denied with a message containing cause.
func (u *user) wantDenied(t *testing.T, cause string, args ...string) harness.Result {
	t.Helper()
	r := u.trivet(t, args...)
	if r.Code != render.ExitDenied || !strings.Contains(r.Err, cause) {
		t.Fatalf("trivet %v as %s: exit %d, want a denial with %q\n%s%s", args, u.name, r.Code, cause, r.Out, r.Err)
	}
	return r
}

// runHint runs the kubectl command in the hint of r and returns the object it created.
func runHint(t *testing.T, r harness.Result) string {
	t.Helper()
	command := regexp.MustCompile(`kubectl create .*`).FindString(r.Err)
	return run(t, kubetest.Laptop, "sh", "-c", command+" -o name")
}

const secretContainer = `containers: [{name: app, image: $IMAGE, command: [sample], env: [{name: SECRET, value: hunter2}], ports: [{containerPort: 8080}]}]`

func TestTenantIsolation(t *testing.T) {
	t.Parallel()
	a, b := newNamespace(t), newNamespace(t)
	a.apply(t, deployment("cart", 0, secretContainer))
	b.apply(t, deployment("ledger", 0, secretContainer))
	alice, admin := newUser(t, "alice@"+a.name, a.name), newAdmin(t)
	a.kubectl(t, "create", "rolebinding", "alice", "--clusterrole=cluster-admin", "--user", alice.name)

	if out := alice.mustTrivet(t, "list", "-A"); !strings.Contains(out, "cart") || strings.Count(out, "\n") != 2 {
		t.Errorf("list, want only cart:\n%s", out)
	}
	for _, c := range []struct {
		user                       *user
		namespace, workload, cause string
	}{
		{alice, b.name, "svc/ledger", "missing RBAC rule"},
		{alice, b.name, "nonexistent", "missing RBAC rule"},
		{alice, kubetest.Namespace, "traffic-manager", "contains trivet itself"},
		{admin, kubetest.Namespace, "traffic-manager", "contains trivet itself"},
	} {
		c.user.wantDenied(t, c.cause, "intercept", "-n", c.namespace, c.workload, "-p", "9:8080", "--", "env")
		c.user.wantDenied(t, c.cause, "connect", "-n", c.namespace, c.workload, ":8080")
	}
	alice.wantDenied(t, "missing RBAC rule", "list", "-n", b.name)
	alice.wantDenied(t, "did you mean -n "+a.name+"?", "list", "-n", a.name+"x")
	alice.wantDenied(t, "contains trivet itself", "list", "-n", kubetest.Namespace)
	alice.wantDenied(t, "resourceNames: [operator]", "admin", "token", "list")
	alice.wantDenied(t, "resourceNames: [viewer]", "admin", "policy", "list")

	// Groups belong to a login, not to a name.
	b.kubectl(t, "create", "rolebinding", "team", "--clusterrole=trivet-developer", "--group", b.name)
	newUser(t, alice.name, b.name, b.name).mustTrivet(t, "list", "-n", b.name)
	alice.wantDenied(t, "missing RBAC rule", "list", "-n", b.name)

	admin.mustTrivet(t, "admin", "identity", "deny", "k8s:"+alice.name, "--reason", "left the company")
	newUser(t, alice.name, a.name, "system:masters").wantDenied(t, "left the company", "admin", "token", "list")
}

func TestRBACRevocation(t *testing.T) {
	t.Parallel()
	ns := newNamespace(t)
	ns.apply(t, deployment("cart", 1, secretContainer)+deployment("other", 0, secretContainer))
	zoe := newUser(t, "https://idp.example/"+ns.name+"#Zoë O'Neil", ns.name)
	ns.apply(t, `
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: cart}
rules: [{apiGroups: [trivet.dev], resources: [workloads], resourceNames: [cart], verbs: [steal]}]`)
	ns.kubectl(t, "create", "rolebinding", "cart", "--role=cart", "--user", zoe.name)
	local, url := zoe.startLocal(t, "laptop"), "http://"+ns.serviceAddress(t, "cart", 80)
	awaitBody(t, url, "app")

	// One verb on one workload allows listing and intercepting, without the environment.
	r := zoe.trivet(t, "intercept", "svc/cart", "--name", "env", "--all", "-p", local.port+":80", "--", "env")
	if r.Code != 0 || strings.Contains(r.Out, "hunter2") || !strings.Contains(r.Err, "verbs: [env]") {
		t.Errorf("intercept without the verb env: exit %d\n%s%s", r.Code, r.Out, r.Err)
	}
	zoe.wantDenied(t, "missing RBAC rule", "intercept", "other", "--name", "x", "--all", "-p", local.port+":80")
	runHint(t, zoe.wantDenied(t, "verbs: [connect]", "connect", "cart", ":8080"))
	if out := zoe.mustTrivet(t, "intercept", "cart", "--name", "env", "--all", "-p", local.port+":80", "--", "env"); !strings.Contains(out, "hunter2") {
		t.Errorf("the environment is missing after the grant:\n%s", out)
	}
	intercept := zoe.intercept(t, "cart", "cart", "-p", local.port+":80")
	must(t, checkBody(t.Context(), url, "laptop"))
	admin := newAdmin(t)
	for _, out := range []string{admin.mustTrivet(t, "list", "-n", ns.name, "-o", "json"), auditLog(t)} {
		if !strings.Contains(out, zoe.name) {
			t.Errorf("the user is not named in:\n%s", out)
		}
	}
	forward := harness.Launch(t, zoe.command(t, "sh", "-c", "exec trivet connect cart :8080 >&2"))
	awaitOutput(t, forward, "Forwarding")

	ns.kubectl(t, "delete", "rolebinding", "--all")
	if e := intercept.Await(t, timeout, "failed", 0); !strings.Contains(e.Message, "verbs: [steal]") {
		t.Errorf("the owner was told %q, want the RBAC rule", e.Message)
	}
	awaitBody(t, url, "app")
	awaitOutput(t, forward, "missing RBAC rule")
}

func TestRoleRevocation(t *testing.T) {
	t.Parallel()
	ns := newNamespace(t)
	sre := newUser(t, "sre@"+ns.name, ns.name)
	const logs = "debug logs --node " + kubetest.Node1
	debug := runHint(t, sre.wantDenied(t, "resourceNames: [debug]", strings.Fields(logs)...))
	viewer := runHint(t, sre.wantDenied(t, "resourceNames: [viewer]", "admin", "policy", "list"))
	sre.mustTrivet(t, "admin", "policy", "list")
	sre.wantDenied(t, "missing RBAC rule", "connect", "cart", ":8080")
	follow := harness.Launch(t, sre.command(t, "sh", "-c", "exec trivet "+logs+" --follow >&2"))
	awaitOutput(t, follow, "\n")

	kubectl(t, "delete", debug, viewer)
	if code, err := follow.Wait(harness.Deadline(t, timeout)); err != nil || code == 0 || !strings.Contains(follow.Stderr(), "debug role") {
		t.Errorf("debug logs after the revocation: exit %d, %v\n%s", code, err, follow.Stderr())
	}
	wait.For(t, timeout, "the viewer role ends", func() error {
		if r := sre.trivet(t, "admin", "policy", "list"); r.Code != render.ExitDenied {
			return fmt.Errorf("exit %d: %s", r.Code, r.Err)
		}
		return nil
	})
	wait.For(t, timeout, "the signing requests are deleted", func() error {
		var list certificatesv1.CertificateSigningRequestList
		must(t, cluster.Admin.REST(kubeapi.SigningRequests).Get().Resource(kubeapi.SigningRequests.Resource).Do(t.Context()).Into(&list))
		for _, req := range list.Items {
			if req.Spec.Username == sre.name {
				return fmt.Errorf("%s remains", req.Name)
			}
		}
		return nil
	})
}

func awaitOutput(t *testing.T, p *harness.Process, text string) {
	t.Helper()
	wait.For(t, timeout, "the output contains "+text, func() error {
		if !strings.Contains(p.Stderr(), text) {
			return errors.New(p.Stderr())
		}
		return nil
	})
}

// auditLog returns the audit lines in the logs of the servers' current containers.
func auditLog(t *testing.T) string {
	t.Helper()
	var out strings.Builder
	for line := range strings.Lines(kubectl(t, "-n", kubetest.Namespace, "logs", "-l", serverSelector, "--tail=-1")) {
		if strings.Contains(line, `"msg":"audit"`) {
			out.WriteString(line)
		}
	}
	return out.String()
}
