//go:build e2e

package kubernetes

import (
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"trivet/test/kit/harness"
	"trivet/test/kit/kubetest"
	"trivet/test/kit/wait"
)

// This file has the additional checks of TestLifecycle's upgrade and uninstall steps.

// tickingPod writes to its log whenever it is not paused.
const tickingPod = `containers: [{name: app, image: $IMAGE, command: [sh, -c, "sample & while sleep 0.2; do echo tick; done"]}]`

// awaitUpgrade waits until all pods that are not terminating are ready and run the tag.
// awaitTrivet would also wait for the old node pods to drain.
func awaitUpgrade(t *testing.T, tag string) {
	kubectl(t, "-n", kubetest.Namespace, "rollout", "status", "statefulset", "--timeout", (2 * timeout).String())
	wait.For(t, timeout, "the new node pods have taken over", func() error {
		for _, pod := range (namespace{kubetest.Namespace}).pods(t, "app.kubernetes.io/component=node") {
			image, status := pod.Spec.Containers[0].Image, pod.Status.ContainerStatuses
			if !strings.HasSuffix(image, ":"+tag) || len(status) == 0 || !status[0].Ready {
				return fmt.Errorf("pod %s with image %s is outdated or unready", pod.Name, image)
			}
		}
		return nil
	})
}

// startReplacement replaces a container. The returned function checks that it has not
// run since.
func (l *lifecycle) startReplacement(t *testing.T) (check func()) {
	l.shop.apply(t, deployment("ticking", 1, tickingPod))
	t.Cleanup(func() { l.shop.kubectl(t, "delete", "deployment", "ticking", "--wait=false") })
	l.shop.awaitRollout(t, "deployment/ticking")
	l.alice.intercept(t, "ticking", "ticking", "-p", l.local.port+":8080", "--replace")
	url := "http://" + l.shop.serviceAddress(t, "ticking", 80)
	awaitBody(t, url, "laptop")
	l.shop.awaitPaused(t, l.shop.pods(t, "app=ticking")[0], true)
	ticks := func() int { return strings.Count(l.shop.kubectl(t, "logs", "deployment/ticking"), "tick") }
	before := ticks()
	return func() {
		if after := ticks(); after != before {
			t.Errorf("the replaced container logged %d lines", after-before)
		}
		must(t, checkBody(t.Context(), url, "laptop"))
	}
}

// startForwardedDownload is like startDownload, through "trivet connect".
func (l *lifecycle) startForwardedDownload(t *testing.T) (finish func()) {
	port := laptopPort()
	harness.Launch(t, l.alice.command(t, "trivet", "connect", "checkout", port+":8443"))
	client, url := caller(), "https://127.0.0.1:"+port
	client.Transport.(*http.Transport).DialContext = cluster.Dialer(kubetest.Laptop)
	wait.For(t, timeout, "the port is forwarded", func() error {
		_, err := get(t.Context(), client, url)
		return err
	})
	return startDownloadWith(t, client, url, "app")
}

// startRecording deploys a module. The returned function checks that it still has its
// rows and still records.
func (l *lifecycle) startRecording(t *testing.T) (check func()) {
	l.admin.mustTrivet(t, "module", "deploy", "exec-snoop")
	awaitRow := func(execute, want string) {
		wait.For(t, timeout, "the module has a row for "+want, func() error {
			l.shop.kubectl(t, "exec", "deployment/checkout", "--", execute)
			r := l.admin.trivet(t, "sql", `SELECT command FROM "exec-snoop" WHERE command = '`+want+`' LIMIT 1`)
			if r.Code != 0 || !strings.Contains(r.Out, want) {
				return fmt.Errorf("exit %d: %s%s", r.Code, r.Out, r.Err)
			}
			return nil
		})
	}
	awaitRow("hostid", "hostid")
	return func() {
		awaitRow("arch", "hostid")
		awaitRow("arch", "arch")
	}
}

// startTrace starts a kernel trace. The returned function waits until its tracefs
// instance is gone.
func (l *lifecycle) startTrace(t *testing.T) (awaitRemoved func()) {
	harness.Launch(t, l.admin.command(t, "trivet", "debug", "trace", "--node", kubetest.Node1, "--event", "sched:sched_process_exec"))
	var instance string
	wait.For(t, timeout, "the trace starts", func() error {
		instance = run(t, kubetest.Node1, "sh", "-c", `readlink /proc/$(cat /var/lib/trivet/debug.pid)/fd/* | grep -m1 'instances/.*trace_pipe' || true`)
		if instance == "" {
			return errors.New("no tracefs instance is open")
		}
		return nil
	})
	return func() {
		wait.For(t, timeout, "the tracefs instance is removed", func() error {
			_, err := cluster.Run(t.Context(), kubetest.Node1, "unshare", "-m", "sh", "-c",
				`mount -t tracefs tracefs /mnt && test ! -e "/mnt/instances/${0#*/instances/}"`, instance)
			return err
		})
	}
}

// awaitCleanNodes waits until trivet's pods are gone.
func awaitCleanNodes(t *testing.T) {
	kubectl(t, "-n", kubetest.Namespace, "wait", "--for=delete", "pod", "-l", "app.kubernetes.io/name=trivet", "--timeout", timeout.String())
}
