//go:build e2e

package deployer

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"path"
	"slices"
	"strings"
	"testing"

	"k8s.io/client-go/rest"

	"trivet/cluster"
	"trivet/internal/kube/kubeapi"
	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/test/kit/errtest"
	"trivet/test/kit/needs"
	"trivet/test/kit/peersim"
	"trivet/test/kit/wait"
)

// podEvents is the watch of pods in a Kubernetes API that is otherwise empty. It has
// room for one watcher.
type podEvents chan string

func (events podEvents) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	resource := path.Base(r.URL.Path)
	kind, ok := map[string]string{
		"pods": "Pod", "services": "Service", "nodes": "Node", "deployments": "Deployment", "replicasets": "ReplicaSet",
		"statefulsets": "StatefulSet", "daemonsets": "DaemonSet", "jobs": "Job", "cronjobs": "CronJob", "endpointslices": "EndpointSlice",
	}[resource]
	if !ok {
		http.NotFound(w, r)
		return
	}
	w.Header().Set("Content-Type", "application/json")
	if !r.URL.Query().Has("watch") {
		version := "v1"
		if group := path.Base(path.Dir(path.Dir(r.URL.Path))); group != "api" {
			version = group + "/v1"
		}
		fmt.Fprintf(w, `{"kind": "%sList", "apiVersion": %q, "metadata": {"resourceVersion": "1"}}`, kind, version)
		return
	}
	if resource != "pods" {
		events = nil
	}
	for {
		w.(http.Flusher).Flush()
		select {
		case event := <-events:
			fmt.Fprintln(w, event)
		case <-r.Context().Done():
			return
		}
	}
}

// send announces a running pod of a DaemonSet on node n. Its UID is its name. The pods of
// the namespaces that start with tricorder are privileged.
func (events podEvents) send(kind, namespace, daemonSet, name, ip string) {
	events <- fmt.Sprintf(`{"type": %q, "object": {"kind": "Pod", "apiVersion": "v1",
		"metadata": {"namespace": %q, "name": %[4]q, "uid": %[4]q, "resourceVersion": "2",
			"ownerReferences": [{"controller": true, "apiVersion": "apps/v1", "kind": "DaemonSet", "name": %[3]q, "uid": %[3]q}]},
		"spec": {"nodeName": "n", "hostPID": %[6]t, "containers": [{"name": "app"}]},
		"status": {"podIPs": [{"ip": %[5]q}], "qosClass": "Burstable", `+
		`"containerStatuses": [{"name": "app", "containerID": "containerd://%[4]s", "state": {"running": {}}}]}}}`,
		kind, namespace, daemonSet, name, ip, strings.HasPrefix(namespace, "tricorder"))
}

func TestUpstreamAgentsOnKubernetes(t *testing.T) {
	needs.Proof(t)
	pods := make(podEvents)
	api := httptest.NewServer(pods)
	t.Cleanup(api.Close)
	client, err := kubeapi.NewClient(&rest.Config{Host: api.URL})
	must(t, err)
	f := newFixture(t, 1, func(c *cluster.Config) {
		c.Kubernetes, c.Tricorder.Namespaces = &cluster.Kubernetes{Client: client, Namespace: "trivet"}, []string{"shop"}
	})
	name := f.deploy(tricorderBundle(t, "int x;"))
	// A collector of its own tells when the server has seen a pod, and all before it.
	pods.send("ADDED", "tricorder", "watcher", "watcher", "127.0.0.9")
	watcher := f.startCollector(f.dialFrom("127.0.0.9", f.upstreamAddr(0)), "n")
	settle := func(pod string) {
		pods.send("ADDED", "shop", "web", pod, "10.0.0.1")
		for (<-watcher.requests).GetPodName() != pod {
		}
	}
	run := func(pod, ip string) (agent *peersim.ModuleAgent, kill func()) {
		agent = &peersim.ModuleAgent{Node: "n", Pod: pod}
		kill, _ = f.runAgent(agent, f.dialFrom(ip, f.upstreamAddr(0)))
		return agent, kill
	}
	pods.send("ADDED", "tricorder", "agent", "first", "127.0.0.1")
	pods.send("ADDED", "tricorder", "agent", "second", "127.0.0.2")
	pods.send("ADDED", "default", "other", "impostor", "127.0.0.5")
	pods.send("ADDED", "tricorder-2", "other", "rival", "127.0.0.3")
	settle("web-0")

	// An ordinary pod cannot claim the node first, even with the UID of the agent's pod.
	impostor, kill := run("first", "127.0.0.5")
	wait.Until(t, "impostor is refused", func() bool {
		return errtest.Is(impostor.Broken(), "PERMISSION_DENIED: not the address of a privileged pod")
	})
	kill()
	if n := len(impostor.Running()) + len(impostor.Containers()); n > 0 {
		t.Errorf("impostor learned of %d modules and containers", n)
	}
	f.waitForAgents(map[string]string{})

	// Processes are reported without a trivet node, and only for the listed namespaces.
	first, kill := run("first", "127.0.0.1")
	f.waitForInstances(name, map[string]string{"upstream:n": "RUNNING"})
	wait.Until(t, "processes are listed", func() bool {
		got, _ := f.listProcesses(0, "upstream:n")
		return slices.Equal(got, []string{"upstream:n impostor app", "upstream:n web-0 app"})
	})
	wait.Until(t, "agent has a QoS class", func() bool { return first.Containers()["containerd://web-0"].GetQosClass() == "Burstable" })

	// An agent whose pod exists is only offline, and keeps its modules.
	kill()
	f.waitForAgents(map[string]string{"upstream:n": "OFFLINE"})
	first, killFirst := run("first", "127.0.0.1")
	wait.Until(t, "restarted agent runs the module", func() bool { return len(first.Running()) == 1 })

	// Only the DaemonSet's next pod may take over from another address.
	rival, kill := run("rival", "127.0.0.3")
	wait.Until(t, "rival is refused", func() bool { return errtest.Is(rival.Broken(), "ALREADY_EXISTS: already has an agent") })
	kill()
	second, _ := run("second", "127.0.0.2")
	wait.Until(t, "successor runs the module", func() bool { return len(second.Running()) == 1 })
	if err := second.Broken(); err != nil {
		t.Errorf("successor lost a stream: %v", err)
	}
	f.waitForAgents(map[string]string{"upstream:n": "ONLINE"})

	// Kubernetes has the last word, even if a stream is still open.
	killFirst()
	pods.send("DELETED", "tricorder", "agent", "first", "127.0.0.1")
	pods.send("DELETED", "tricorder", "agent", "second", "127.0.0.2")
	f.waitForAgents(map[string]string{"upstream:n": "TERMINATED"})
	wait.Until(t, "terminated agent is refused", func() bool { return errtest.Is(second.Broken(), "PERMISSION_DENIED: not the address") })
	ghost, kill := run("second", "127.0.0.3")
	wait.Until(t, "its UID is refused", func() bool { return errtest.Is(ghost.Broken(), "FAILED_PRECONDITION: no longer has") })
	kill()
	f.waitForAgents(map[string]string{"upstream:n": "TERMINATED"})
	f.undeploy(name)
	_, err = f.modules().Delete(f.ctx, &modulev1.DeleteRequest{Name: name})
	must(t, err)

	pods.send("ADDED", "tricorder", "agent", "third", "127.0.0.4")
	settle("web-1")
	run("third", "127.0.0.4")
	f.waitForAgents(map[string]string{"upstream:n": "ONLINE"})
}
