//go:build e2e

package kubernetes

import (
	"fmt"
	"regexp"
	"strings"
	"testing"

	"trivet/test/kit/harness"
	"trivet/test/kit/kubetest"
	"trivet/test/kit/needs"
	"trivet/test/kit/output"
	"trivet/test/kit/wait"
)

// newDebugger returns a user who has only the role debug.
func (ns namespace) newDebugger(t *testing.T) *user {
	t.Helper()
	u := newUser(t, "dora@"+ns.name, "default")
	kubectl(t, "create", "clusterrolebinding", ns.name, "--clusterrole=trivet-debug", "--user", u.name)
	t.Cleanup(func() { kubectl(t, "delete", "clusterrolebinding", ns.name) })
	wait.For(t, timeout, "the user can log in", func() error { return u.checkOutput(t, "debug logs root --node "+kubetest.Node1, "root.") })
	return u
}

// follow starts a CLI command, and returns its output so far and a function that waits for a match in it.
func (u *user) follow(t *testing.T, args ...string) (out *output.Buffer, await func(pattern string)) {
	out = new(output.Buffer)
	cmd := u.command(t, append([]string{"trivet"}, args...)...)
	cmd.Stdout, cmd.Quiet = out, true
	p := harness.Launch(t, cmd)
	return out, func(pattern string) {
		t.Helper()
		wait.For(t, timeout, "the output matches "+pattern, func() error {
			if text := out.String(); !regexp.MustCompile(pattern).MatchString(text) {
				return fmt.Errorf("got\n%s%s", text[max(0, len(text)-2000):], p.Stderr())
			}
			return nil
		})
	}
}

func TestKernelLogShowsKillForMemory(t *testing.T) {
	t.Parallel()
	ns := newNamespace(t)
	_, await := ns.newDebugger(t).follow(t, "debug", "logs", "root.kernel", "--node", kubetest.Node1, "-f")
	ns.apply(t, `
apiVersion: v1
kind: Pod
metadata: {name: hog}
spec: {nodeName: node-1, restartPolicy: Never,
  containers: [{name: app, image: $IMAGE, command: [dd, if=/dev/zero, of=/dev/null, bs=200M, count=1], resources: {limits: {memory: 48Mi}}}]}`)
	await(`oom-kill:.*` + string(ns.pods(t, "")[0].UID) + `.*\n(?s:.*)root.kernel +E.*Killed process \d+ \(dd\)`)
}

// asUnit defines a shell function that runs a command in the cgroup of a systemd unit.
const asUnit = `as() {
	for root in /sys/fs/cgroup /sys/fs/cgroup/unified /sys/fs/cgroup/systemd; do
		[ ! -e $root/cgroup.procs ] || { mkdir -p $root/system.slice/$1; echo 0 > $root/system.slice/$1/cgroup.procs; }
	done
	shift
	exec "$@"
}
`

func TestJournalIsFollowed(t *testing.T) {
	needs.Programs(t, "journalctl", "systemd-cat", "/lib/systemd/systemd-journald")
	t.Parallel()
	ns := newNamespace(t)
	dora := ns.newDebugger(t)
	must(t, dora.checkRefused(t, "has no systemd journal", "debug", "logs", "journal.kubelet", "--node", kubetest.Node1))

	// These run until the cluster ends. The node has its own /etc, /run and /var/log.
	run(t, kubetest.Node2, "sh", "-ec", asUnit+`exec > /dev/null 2>&1
		printf '[Journal]\nStorage=volatile\nReadKMsg=no\nAudit=no\n' > /etc/systemd/journald.conf
		mkdir -p /run/systemd/journal
		/lib/systemd/systemd-journald &
		timeout 60 sh -c 'until [ -S /run/systemd/journal/stdout ]; do sleep 0.1; done'
		for unit in ssh kubelet containerd; do
			echo "$unit has started" > /run/$unit.txt
			as $unit.service systemd-cat tail -f /run/$unit.txt &
		done`)
	wait.For(t, timeout, "the node finds the journal", func() error {
		return dora.checkOutput(t, "debug logs journal --node "+kubetest.Node2, "kubelet has started", "containerd has started")
	})
	out, await := dora.follow(t, "debug", "logs", "journal.kubelet", "--node", kubetest.Node2, "-f", "--tail", "1")
	await("kubelet has started")
	run(t, kubetest.Node2, "sh", "-ec", `echo later >> /run/containerd.txt; echo 'E0102 15:04:05.000006 812 pod.go:42] no volume' >> /run/kubelet.txt`)
	await(`journal.kubelet +E.* pod.go:42\] no volume`)
	if all := dora.mustTrivet(t, "debug", "logs", "--node", kubetest.Node2); strings.Contains(all, "ssh has") || strings.Contains(out.String(), "later") {
		t.Errorf("the output has entries of other units:\n%s", out)
	}
}

func TestTraceWorkload(t *testing.T) {
	t.Parallel()
	ns := newNamespace(t)
	const busy = `containers: [{name: app, image: $IMAGE, command: [sh, -c, "sample & while sleep 0.2; do /bin/%s; done"], ports: [{containerPort: 8080}]}]`
	ns.apply(t, deployment("mine", 1, "nodeName: node-1, "+fmt.Sprintf(busy, "uname"))+deployment("spread", 2, fmt.Sprintf(busy, "whoami")))
	ns.awaitRollout(t, "deployment")
	dora := ns.newDebugger(t)
	trace := []string{"debug", "trace", "-n", ns.name, "--event", "sched:sched_process_exec", "--event", "syscalls:sys_enter_accept4"}
	must(t, dora.checkRefused(t, "--node: node-1, node-2", append(trace, "-w", "spread")...))
	must(t, dora.checkRefused(t, "did you mean mine", append(trace, "-w", "mime")...))
	must(t, dora.checkRefused(t, "has no pod on node", append(trace, "-w", "mine", "--node", kubetest.Node2)...))
	must(t, dora.checkRefused(t, "requires --workload", trace...))

	pod := ns.pods(t, "app=spread")[0].Name
	must(t, dora.checkOutput(t, strings.Join(trace, " ")+" --count 8 -w pod/"+pod, "filename=/bin/whoami"))

	out, await := dora.follow(t, append(trace, "-w", "deploy/mine")...)
	await("filename=/bin/uname") // a child
	awaitBody(t, "http://"+ns.serviceAddress(t, "mine", 80), "app")
	await(`sample-\d+ .* sys_accept4`) // a thread that was there before
	// No traced process is the parent of this one.
	ns.kubectl(t, "exec", "deploy/mine", "--", "sh", "-c", "while sleep 0.2; do /bin/id; done > /dev/null 2>&1 &")
	await("filename=/bin/id")
	if strings.Contains(out.String(), "whoami") {
		t.Errorf("the trace has another workload's events:\n%s", out)
	}
}
